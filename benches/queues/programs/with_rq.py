"""RQ, with the settings of docs/use/queues.md: with_rq.py push|work|stored"""

from collections.abc import Iterator

import common
from redis import Sentinel
from rq import Queue, Retry, Worker

redis = Sentinel(common.SENTINELS, socket_timeout=1, socket_connect_timeout=1).master_for("mymaster", socket_timeout=3)
queue = Queue(connection=redis)


def push(number: int, seconds: float) -> None:
    queue.enqueue(common.run, number, seconds, job_id=str(number), retry=Retry(max=3))


def work() -> None:
    Worker([queue], connection=redis, worker_ttl=16, maintenance_interval=10).work(logging_level="WARNING")


def stored() -> Iterator[int]:
    pipeline = redis.pipeline().lrange(queue.key, 0, -1).lrange(queue.intermediate_queue_key, 0, -1)
    for registry in [queue.started_job_registry, queue.failed_job_registry]:
        pipeline.zrange(registry.key, 0, -1)
    for entries in pipeline.execute():
        # The entry of a started job also names its execution.
        yield from (int(entry.partition(b":")[0]) for entry in entries)


if __name__ == "__main__":
    common.main(push, work, stored)
