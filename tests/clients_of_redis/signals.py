"""Uses Celery's result backend while signals.sh kills its node: python signals.py HOST:PORT..."""

import sys
import time
from pathlib import Path

from celery import Celery, chord
from celery.contrib.testing.worker import start_worker

# Only the results use the ring here. queues.sh tests it as the broker.
app = Celery("signals", broker="memory://", backend=";".join(f"sentinel://{node}" for node in sys.argv[1:]))
app.conf.result_backend_transport_options = {"master_name": "mymaster"}
# Otherwise, a worker drops a result that it fails to store during a failover, with any server.
app.conf.result_backend_always_retry = True
app.conf.broker_transport_options = {"polling_interval": 0.05}


@app.task
def square(number: int) -> int:
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def outlive_the_node() -> str:
    Path("celery.halfway").touch()
    while not Path("killed").exists():
        time.sleep(0.01)
    return "done"


def check() -> None:
    assert [square.delay(number).get(timeout=30) for number in range(5)] == [0, 1, 4, 9, 16]
    assert chord(square.s(number) for number in range(5))(total.s()).get(timeout=30) == 30


with start_worker(app, perform_ping_check=False, loglevel="WARNING"):
    check()
    # This caller is subscribed when the node dies, and the worker stores the result before there is a new master.
    assert outlive_the_node.delay().get(timeout=60) == "done"
    check()
