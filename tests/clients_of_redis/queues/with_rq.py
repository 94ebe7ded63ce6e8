"""The steps of queues.sh for RQ. The worker takes its settings and its jobs from here, too."""

import subprocess
import sys
import time
from datetime import timedelta

from common import BACKLOG, BATCH, DELAY, DRAINED, NODES, SENTINEL_TIMEOUTS, TIMEOUT, wait_until
from redis import Sentinel
from rq import Queue, Retry, Worker, get_current_job
from rq.job import Job

SENTINEL = {"INSTANCES": NODES, "MASTER_NAME": "mymaster", "SENTINEL_KWARGS": SENTINEL_TIMEOUTS}

redis = Sentinel(NODES, sentinel_kwargs=SENTINEL_TIMEOUTS).master_for("mymaster", socket_timeout=TIMEOUT + 5)
queue = Queue(connection=redis)
backlog = Queue("backlog", connection=redis)


def square(number: int) -> int:
    return number * number


def fail(times: int) -> int:
    attempts = redis.incr(f"attempts/{get_current_job().id}")
    if attempts <= times:
        raise ValueError("not yet")
    return attempts


def check() -> None:
    assert [result(queue.enqueue(square, number)) for number in range(5)] == [0, 1, 4, 9, 16]
    assert result(queue.enqueue(square, 5, depends_on=queue.enqueue(square, 4))) == 25

    # RQ schedules by whole seconds.
    due = int(time.time()) + 2
    assert result(queue.enqueue_in(timedelta(seconds=2), time.time)) >= due

    retried = queue.enqueue(fail, 2, retry=Retry(max=2, interval=[0, 1]))
    failed = queue.enqueue(fail, 2, retry=Retry(max=1))
    wait_until(lambda: retried.is_finished and failed.is_failed)
    assert retried.return_value() == 3
    assert "ValueError: not yet" in failed.latest_result().exc_string
    assert failed in queue.failed_job_registry

    assert Worker.all(queue=queue)
    wait_until(lambda: queue.intermediate_queue.get_job_ids() == [])


def fill() -> None:
    jobs = [Queue.prepare_data(square, [number], job_id=f"backlog-{number}") for number in range(BATCH)]
    fields = redis.hgetall(backlog.enqueue_many(jobs)[0].key)
    for first in range(BATCH, BACKLOG, BATCH):
        ids = [f"backlog-{number}" for number in range(first, first + BATCH)]
        with redis.pipeline(transaction=False) as pipeline:
            for job_id in ids:
                pipeline.hset(Job.key_for(job_id), mapping=fields)
            pipeline.rpush(backlog.key, *ids).execute()
    assert backlog.count == BACKLOG


def delay() -> None:
    queue.enqueue_in(timedelta(seconds=DELAY), square, 7, job_id="delayed")


def resume() -> None:
    assert backlog.count == BACKLOG
    words = ["worker", "--config", "with_rq", "--quiet", "--max-jobs", str(DRAINED), "backlog"]
    with subprocess.Popen([sys.executable, "-m", "rq.cli", *words]) as worker:
        try:
            results = [result(backlog.fetch_job(f"backlog-{number}")) for number in range(DRAINED)]
        finally:
            # A worker may take a minute to end by itself, also with Redis.
            worker.kill()
    assert results == [square(number) for number in range(DRAINED)]
    assert backlog.count == BACKLOG - DRAINED
    assert backlog.get_job_ids(BACKLOG - DRAINED - 1) == [f"backlog-{BACKLOG - 1}"]

    assert result(queue.fetch_job("delayed")) == 49


def result(job: Job) -> object:
    """Waits with `XREAD BLOCK`."""
    return job.latest_result(timeout=TIMEOUT).return_value
