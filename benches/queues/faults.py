"""What a fault of the master's machine does to jobs. All libraries run through it at once."""

import asyncio
import itertools
import signal
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass

from cluster.servers import LOOK_AGAIN, Cluster, RedisWithSentinels, command, info, masters_host, until

from .jobs import WORKERS, Jobs

FAULTS = ["killed", "hangs", "cut"]

PUSH_RATE = 20
"""Jobs a second of each library. Two cores manage that for all of them."""

WORK_RATE = 16
"""Jobs a second that the workers of a library manage, because each job sleeps. So they are busy, and jobs wait."""

LEAD_TIME = 3.0
"""Seconds of load before the fault."""

FAULT_TIME = 15.0
"""Seconds until the machine wakes or is connected again: several times what a failover takes."""

QUIET_TIME = 3.0
"""Once no job has ended for so many seconds after the last push, the store is asked for the missing ones."""


@dataclass(frozen=True)
class Outcome:
    acknowledged: int
    lost: int
    """Acknowledged jobs that are neither done nor in the store."""
    held: int
    """Those that are not done, but still in the store, where the library finds them after its timeouts."""
    repeated: int
    """Jobs that were done more than once."""
    pause: float
    """The longest time in which no new job began, in seconds."""


async def measure(cluster: Cluster, fault: str, libraries: list[Jobs]) -> list[Outcome]:
    async with AsyncExitStack() as stack:
        for jobs in libraries:
            await stack.enter_async_context(jobs.running())
        for jobs in libraries:
            await jobs.warm_up()
        began = time.monotonic()
        loads = [asyncio.create_task(push_steadily(jobs)) for jobs in libraries]
        try:
            await asyncio.sleep(LEAD_TIME)
            await cause(cluster, fault)
            recovered = time.monotonic()
            for jobs in libraries:
                await pushes_again(jobs, recovered)
        finally:
            for load in loads:
                load.cancel()
        return await asyncio.gather(*(outcome(jobs, began) for jobs in libraries))


async def push_steadily(jobs: Jobs) -> None:
    while True:
        if jobs.may_push():
            jobs.push(WORKERS * jobs.library.concurrency / WORK_RATE)
        await asyncio.sleep(1 / PUSH_RATE)


async def cause(cluster: Cluster, fault: str) -> None:
    """Returns when the fault is over, and all servers that still run agree on the master."""
    sentinels = cluster.sentinels if isinstance(cluster, RedisWithSentinels) else cluster.members
    # On a busy machine, the start of all these programs may have caused a switch.
    host = await masters_host(sentinels[0])
    victims = [member for member in cluster.members if member.host == host]
    if fault == "cut":
        await cut_off(cluster, host)
    else:
        for victim in victims:
            victim.signal(signal.SIGKILL if fault == "killed" else signal.SIGSTOP)
        await asyncio.sleep(FAULT_TIME)
        for victim in victims:
            victim.signal(signal.SIGCONT)
    if fault == "killed":
        return
    await cluster.settled()
    if isinstance(cluster, RedisWithSentinels):
        await until("the old master of Redis is a replica", lambda: has_one_master(cluster))


async def cut_off(cluster: Cluster, host: str) -> None:
    """The other machines can't reach this one for a while. The clients can."""
    launcher = next(machine.launcher for machine in cluster.machines if machine.host == host)
    others = ", ".join(machine.host for machine in cluster.machines if machine.host != host)
    rules = ["add table ip cut"]
    for hook, field in [("input", "saddr"), ("output", "daddr")]:
        rules.append(f"add chain ip cut {hook} {{ type filter hook {hook} priority 0; }}")
        rules.append(f"add rule ip cut {hook} ip {field} {{ {others} }} drop")
    await command(*launcher, "nft", "; ".join(rules))
    await asyncio.sleep(FAULT_TIME)
    await command(*launcher, "nft", "delete table ip cut")


async def has_one_master(cluster: RedisWithSentinels) -> bool:
    return ["role:master" in await info(server) for server in cluster.servers].count(True) == 1


async def pushes_again(jobs: Jobs, since: float) -> None:
    await jobs.until("a push succeeds after the fault", lambda: max(jobs.pushed.values()) > since)


async def outcome(jobs: Jobs, began: float) -> Outcome:
    await jobs.until("all pushes have ended", lambda: not jobs.pushing)
    # Without this job, workers that have not recovered would pass for idle ones.
    last = jobs.push()
    await jobs.until("a job is done after the fault", lambda: last in jobs.done)
    await quiet(jobs)
    # A job that leaves the store is done before, so it can't escape both looks.
    stored = await jobs.stored()
    starts = sorted(moment for moment in jobs.begun.values() if began < moment <= jobs.begun[last])
    return Outcome(
        acknowledged=len(jobs.pushed),
        lost=len(jobs.unfinished - stored),
        held=len(jobs.unfinished & stored),
        repeated=sum(times > 1 for times in jobs.done.values()),
        pause=max(later - earlier for earlier, later in itertools.pairwise([began, *starts])),
    )


async def quiet(jobs: Jobs) -> None:
    """Waits until all jobs are done, or no more of them end."""
    missing = len(jobs.unfinished)
    since = time.monotonic()
    while jobs.unfinished and time.monotonic() - since < QUIET_TIME:
        await asyncio.sleep(LOOK_AGAIN)
        if len(jobs.unfinished) < missing:
            missing = len(jobs.unfinished)
            since = time.monotonic()
