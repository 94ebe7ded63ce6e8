"""The scenes of backlogs.sh for RQ: python with_rq.py [SCENE]. Without a scene, it lists them.

A worker would need many minutes for a backlog. So the scenes make the calls with which it starts and ends a job
themselves, for a batch of jobs in each transaction.
"""

import logging
import os
import sys
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta

from redis import Redis
from redis.client import Pipeline
from rq import Queue, Retry, SimpleWorker
from rq.executions import Execution
from rq.job import Job, JobStatus
from rq.registry import clean_registries
from rq.scheduler import RQScheduler

BACKLOG = int(os.environ["BACKLOG"])

BATCH = 1000
"""The jobs in one transaction of `fill`, and in one of RQ's scheduler."""

WORKED = 20
"""The jobs that a worker does at the end of a scene."""

REQUEUED = 50
"""RQ requeues each job with requests of its own, so more of them would show nothing new."""

HOUR = 3600
TASK = "operator.neg"


class Worker(SimpleWorker):
    def unsubscribe(self) -> None:
        """RQ may wait a minute for its subscriber's thread, also with Redis. That ends with the process instead."""


def enqueue(queue: Queue) -> None:
    """One `MULTI` adds all jobs."""
    ids = names("waiting", BACKLOG)
    queue.enqueue_many([Queue.prepare_data(TASK, [number_of(job_id)], job_id=job_id) for job_id in ids])
    expect_counts(queue, queued=BACKLOG)
    works_off(queue, ids)


def empty(queue: Queue) -> None:
    fill(queue, "waiting", wait)
    assert queue.empty() == BACKLOG
    expect_counts(queue)
    assert list(queue.connection.scan_iter("rq:job:*", count=BATCH)) == []
    works_off(queue, fill(queue, "new", wait, WORKED))


def due(queue: Queue) -> None:
    """The scheduler starts after a long pause. Each of its turns moves a batch of due jobs behind the waiting ones."""
    waiting = fill(queue, "waiting", wait)
    scheduled = fill(queue, "due", schedule)
    expect_counts(queue, queued=BACKLOG, scheduled=BACKLOG)

    scheduler = RQScheduler([queue], connection=queue.connection)
    assert scheduler.acquire_locks() == {queue.name}
    for _ in range(0, BACKLOG, BATCH):
        scheduler.enqueue_scheduled_jobs()
    expect_counts(queue, queued=2 * BACKLOG)
    works_off(queue, waiting + scheduled)


def abandoned(queue: Queue) -> None:
    """All workers have died. One `MULTI` of the next maintenance retries half of their jobs, and fails the others."""
    retried = fill(queue, "retried", abandon, BACKLOG // 2, Retry(max=1))
    failed = fill(queue, "failed", abandon, BACKLOG - len(retried))
    expect_counts(queue, started=BACKLOG)

    clean_registries(queue)
    expect_counts(queue, queued=len(retried), failed=len(failed))
    assert sorted(queue.failed_job_registry.get_job_ids()) == failed
    result = Job.fetch(failed[-1], queue.connection).latest_result()
    assert result is not None
    assert "AbandonedJobError" in str(result.exc_string)
    works_off(queue, retried)


def expired(queue: Queue) -> None:
    """The registries forget all jobs but a few, whose results are kept for longer."""
    fill(queue, "finished", finish)
    fill(queue, "failed", fail)
    kept = fill(queue, "kept", lambda _, job, pipeline: job._handle_success(3 * HOUR, pipeline), WORKED)
    expect_counts(queue, finished=BACKLOG + len(kept), failed=BACKLOG)

    later = time.time() + 2 * HOUR
    queue.finished_job_registry.cleanup(later)
    queue.failed_job_registry.cleanup(later)
    expect_counts(queue, finished=len(kept))
    assert queue.finished_job_registry.get_job_ids() == kept
    works_off(queue, fill(queue, "new", wait, WORKED))


def requeue(queue: Queue) -> None:
    """The start of `rq requeue --all`."""
    ids = fill(queue, "failed", fail)
    assert queue.failed_job_registry.get_job_ids() == ids
    for job_id in ids[:REQUEUED]:
        queue.failed_job_registry.requeue(job_id)
    expect_counts(queue, queued=REQUEUED, failed=BACKLOG - REQUEUED)
    works_off(queue, ids[:REQUEUED])


SCENES = {scene.__name__: scene for scene in (enqueue, empty, due, abandoned, expired, requeue)}


def fill(
    queue: Queue,
    prefix: str,
    place: Callable[[Queue, Job, Pipeline], object],
    count: int = BACKLOG,
    retry: Retry | None = None,
) -> list[str]:
    """Creates jobs, lets `place` bring each into its state, and returns their ids."""
    ids = names(prefix, count)
    for batch in batches(ids):
        with queue.connection.pipeline() as pipeline:
            for job_id in batch:
                job = queue.create_job(TASK, [number_of(job_id)], job_id=job_id, retry=retry, failure_ttl=HOUR)
                place(queue, job, pipeline)
            pipeline.execute()
    return ids


def wait(queue: Queue, job: Job, pipeline: Pipeline) -> None:
    queue._enqueue_job(job, pipeline)


def schedule(queue: Queue, job: Job, pipeline: Pipeline) -> None:
    queue.schedule_job(job, datetime.now(UTC) - timedelta(days=1), pipeline)


def abandon(queue: Queue, job: Job, pipeline: Pipeline) -> None:
    """The job's heartbeat is overdue at once."""
    job.save(pipeline)
    job.prepare_for_execution("dead", pipeline)
    Execution.create(job, 0, pipeline)


def finish(queue: Queue, job: Job, pipeline: Pipeline) -> None:
    job._handle_success(HOUR, pipeline)


def fail(queue: Queue, job: Job, pipeline: Pipeline) -> None:
    job.set_status(JobStatus.FAILED, pipeline)
    job._handle_failure("ValueError: it has failed", pipeline)


def works_off(queue: Queue, ids: list[str]) -> None:
    """Exactly these jobs wait. A worker does the first of them, and leaves the others in their order."""
    assert queue.get_job_ids() == ids
    before = counts(queue)
    Worker([queue], connection=queue.connection).work(burst=True, max_jobs=WORKED, logging_level="WARNING")
    for job_id in ids[:WORKED]:
        assert Job.fetch(job_id, queue.connection).return_value() == -number_of(job_id), job_id
    assert queue.get_job_ids() == ids[WORKED:]
    expect_counts(queue, **before | {"queued": len(ids) - WORKED, "finished": before["finished"] + WORKED})


def expect_counts(queue: Queue, **expected: int) -> None:
    """All other states must have no jobs."""
    found = counts(queue)
    assert found == dict.fromkeys(found, 0) | expected, f"expected {expected}, found {found}"


def counts(queue: Queue) -> dict[str, int]:
    return {
        "queued": queue.count,
        "scheduled": queue.scheduled_job_registry.get_job_count(cleanup=False),
        "started": queue.started_job_registry.get_job_count(cleanup=False),
        "finished": queue.finished_job_registry.get_job_count(cleanup=False),
        "failed": queue.failed_job_registry.get_job_count(cleanup=False),
    }


def names(prefix: str, count: int) -> list[str]:
    """Ids that sort by their numbers, because a registry orders the jobs of one second by id."""
    return [f"{prefix}-{number:09}" for number in range(count)]


def number_of(job_id: str) -> int:
    return int(job_id.rpartition("-")[2])


def batches(ids: list[str]) -> Iterator[list[str]]:
    for first in range(0, len(ids), BATCH):
        yield ids[first : first + BATCH]


def main() -> None:
    if len(sys.argv) == 1:
        print(*SCENES, sep="\n")
        return
    # RQ warns of each abandoned job.
    logging.getLogger("rq.registry").setLevel(logging.ERROR)
    host, port = os.environ["ADDRESS"].split(":")
    # By default, redis-py gives up a long command after a few seconds, and sends it again.
    redis = Redis(host, int(port), socket_timeout=None)
    SCENES[sys.argv[1]](Queue(connection=redis))


if __name__ == "__main__":
    main()
