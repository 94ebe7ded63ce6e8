"""Celery, with the settings of docs/use/queues.md but a shorter visibility timeout: with_celery.py push|work|stored"""

import base64
import json
import os
from collections.abc import Iterator

import common
from celery import Celery
from redis import Sentinel

app = Celery("queues", broker=";".join(f"sentinel://{host}:{port}" for host, port in common.SENTINELS))
app.conf.broker_transport_options = {
    "master_name": "mymaster",
    "sentinel_kwargs": {"socket_timeout": 1, "socket_connect_timeout": 1},
    "socket_timeout": 3,
    "socket_connect_timeout": 1,
    "health_check_interval": 2,
    "visibility_timeout": 5,
    "unacked_restore_interval": 1,
    "unacked_restore_throttle": 1,
    "unacked_mutex_expire": 5,
}
app.conf.task_acks_late = True
app.conf.task_reject_on_worker_lost = True

run = app.task(common.run, name="run")


def push(number: int, seconds: float) -> None:
    run.delay(number, seconds)


def work() -> None:
    app.worker_main(["--quiet", "worker", "--concurrency=1", f"--hostname={os.getpid()}", "--without-mingle"])


def stored() -> Iterator[int]:
    redis = Sentinel(common.SENTINELS, socket_timeout=3).master_for("mymaster")
    waiting, unacknowledged = redis.pipeline().lrange("celery", 0, -1).hvals("unacked").execute()
    for message in [*map(json.loads, waiting), *(json.loads(entry)[0] for entry in unacknowledged)]:
        (number, _), _, _ = json.loads(base64.b64decode(message["body"]))
        yield number


if __name__ == "__main__":
    common.main(push, work, stored)
