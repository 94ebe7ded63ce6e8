"""How fast jobs are without a fault. They do nothing."""

import asyncio
import statistics
import time
from dataclasses import dataclass

from cluster.servers import BenchmarkError

from .jobs import Jobs

SINGLE_JOBS = 100
"""The jobs whose delay is measured, one at a time."""

PAUSE = 0.03
"""Seconds between two of these, in which the worker stores the result and waits again."""

MAX_BACKLOG = 100
"""At the full rate, the producer is at most so many jobs ahead. So it can't take the processors from the workers."""


@dataclass(frozen=True)
class Speed:
    rate: float
    """Jobs a second, from the push to the end."""
    delays: list[float]
    """Seconds from the start of a push until an idle worker begins the job."""

    def median_ms(self) -> float:
        return statistics.median(self.delays) * 1000

    def p95_ms(self) -> float:
        return statistics.quantiles(self.delays, n=20)[-1] * 1000


async def measure(jobs: Jobs, seconds: float) -> Speed:
    async with jobs.running():
        await jobs.warm_up()
        delays = [await delay(jobs) for _ in range(SINGLE_JOBS)]
        return Speed(await rate(jobs, seconds), delays)


async def delay(jobs: Jobs) -> float:
    await asyncio.sleep(PAUSE)
    number = jobs.push()
    await drain(jobs)
    return jobs.begun[number] - jobs.pushed[number]


async def rate(jobs: Jobs, seconds: float) -> float:
    done_before = len(jobs.done)
    began = time.monotonic()
    while time.monotonic() - began < seconds:
        jobs.push()
        await jobs.until("it may push", lambda: jobs.may_push() and len(jobs.unfinished) < MAX_BACKLOG)
    await drain(jobs)
    return (len(jobs.done) - done_before) / (time.monotonic() - began)


async def drain(jobs: Jobs) -> None:
    await jobs.until("all jobs are done", jobs.is_idle)
    if jobs.failed:
        raise BenchmarkError(f"{jobs.failed} pushes of {jobs.library.name} have failed without a fault")
