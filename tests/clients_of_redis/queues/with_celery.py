"""The steps of queues.sh for Celery, with the ring as its broker and for its results. The worker imports this, too."""

import base64
import json
import time
from pathlib import Path
from typing import Any

from celery import Celery, Task, chord
from common import BACKLOG, BATCH, DELAY, DRAINED, NODES, SENTINEL_TIMEOUTS, TIMEOUT, wait_until

URL = ";".join(f"sentinel://{host}:{port}" for host, port in NODES)
SENTINEL = {"master_name": "mymaster", "sentinel_kwargs": SENTINEL_TIMEOUTS}

app = Celery("with_celery", broker=URL, backend=URL)
app.conf.update(
    broker_transport_options=SENTINEL | {"socket_timeout": 5, "socket_connect_timeout": 1, "health_check_interval": 2},
    result_backend_transport_options=SENTINEL,
    result_backend_always_retry=True,
    redis_socket_timeout=5,
    task_acks_late=True,
    task_reject_on_worker_lost=True,
)
# A worker that loses its connection forgets its delayed jobs. They return after this timeout, by default in an hour.
app.conf.broker_transport_options |= {
    "visibility_timeout": 10,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
    "unacked_mutex_expire": 5,
}

NOTES = Path("celery.notes")


@app.task
def square(number: int) -> int:
    return number * number


@app.task
def total(numbers: list[int]) -> int:
    return sum(numbers)


@app.task
def now() -> float:
    return time.time()


@app.task(bind=True, autoretry_for=[ValueError], max_retries=2, default_retry_delay=0.1)
def fail(task: Task, times: int) -> int:
    if task.request.retries < times:
        raise ValueError("not yet")
    return task.request.retries


@app.task
def note(number: int) -> None:
    with NOTES.open("a") as notes:
        notes.write(f"{number}\n")


def check() -> None:
    assert [square.delay(number).get(TIMEOUT) for number in range(5)] == [0, 1, 4, 9, 16]
    assert square.apply_async([5], priority=6).get(TIMEOUT) == 25
    assert chord(square.s(number) for number in range(5))(total.s()).get(TIMEOUT) == 30

    due = time.time() + 1
    assert now.apply_async(countdown=1).get(TIMEOUT) >= due

    assert fail.delay(2).get(TIMEOUT) == 2
    assert isinstance(fail.delay(3).get(TIMEOUT, propagate=False), ValueError)


def fill() -> None:
    with app.producer_or_acquire() as producer, producer.batch():
        for number in range(BATCH):
            note.apply_async([number], queue="backlog", ignore_result=True, producer=producer)
    redis = app.backend.client
    message = json.loads(redis.lindex("backlog", 0))
    for first in range(BATCH, BACKLOG, BATCH):
        redis.lpush("backlog", *(copy(message, number) for number in range(first, first + BATCH)))
    assert waiting() == BACKLOG


def copy(message: dict[str, Any], number: int) -> str:
    body = base64.b64encode(json.dumps([[number], {}, {}]).encode()).decode()
    headers = message["headers"] | {"id": f"copy-{number}"}
    properties = message["properties"] | {"delivery_tag": f"copy-{number}"}
    return json.dumps(message | {"body": body, "headers": headers, "properties": properties})


def delay() -> None:
    square.apply_async([7], countdown=DELAY, task_id="delayed")
    # The worker has taken that job once it has run a later one.
    assert square.delay(2).get(TIMEOUT) == 4


def resume() -> None:
    assert app.AsyncResult("delayed").get(TIMEOUT) == 49

    assert waiting() == BACKLOG
    NOTES.touch()
    wait_until(lambda: app.control.ping(limit=1))
    app.control.add_consumer("backlog")
    wait_until(lambda: len(noted()) >= DRAINED)
    assert app.control.cancel_consumer("backlog", reply=True, limit=1, timeout=TIMEOUT)
    wait_until(lambda: len(noted()) + waiting() == BACKLOG)
    numbers = noted()
    assert sorted(numbers) == list(range(len(numbers)))


def waiting() -> int:
    with app.connection_for_read() as connection:
        return connection.default_channel.queue_declare("backlog", passive=True).message_count


def noted() -> list[int]:
    return [int(line) for line in NOTES.read_text().split()]
