"""The loads of the benchmark. Each returns its figures by their names."""

import asyncio
import json
import random
import signal
import statistics
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import ExitStack, suppress
from pathlib import Path

from cluster.clients import Client, Http, Native, Redis, RequestError
from cluster.servers import BenchmarkError, Cluster, Etcd, Ring, environment

Figures = dict[str, float]

MODEST_RATE = 20
"""Writes per second of each modest client."""

LOCKS, LOCK_TTL = 3, 10
"""So many programs each hold a lock, whose time to live is so many seconds."""

PAUSE = 10.0
"""Seconds for which the ring pauses. The rates before and after that are measured for as long."""

RETRIERS, RETRIER_BYTES, RETRY_AFTER = 200, 100_000, 0.2
"""Each writes once in `PAUSE` seconds. Together they use 40 % of the slow disks."""


class Tools:
    """Starts programs, each after the words of `launcher`, and ends them."""

    def __init__(self, launcher: list[str]) -> None:
        self.launcher = launcher
        self.started: list[Process] = []

    async def start(self, program: Path | str, words: str, stderr: int = DEVNULL) -> Process:
        command = [*self.launcher, program, *words.split()]
        process = await asyncio.create_subprocess_exec(*command, stdout=PIPE, stderr=stderr, env=environment())
        self.started.append(process)
        return process

    def close(self) -> None:
        for process in self.started:
            with suppress(ProcessLookupError):
                process.kill()


async def flood(ring: Ring, tools: Tools, seconds: int, flags: str) -> Figures:
    """`storebench overload`, with modest clients and holders of locks beside its flood."""
    storebench, storectl = ring.programs / "storebench", ring.programs / "storectl"
    peer = f"--peer 127.0.0.1:{ring.members[0].port}"
    crowd = await tools.start(storebench, f"overload {peer} --json --timeout 2 --seconds {seconds} {flags}", PIPE)
    await asyncio.sleep(seconds / 2)
    hold = f"--ttl {LOCK_TTL}s -- sleep {2 * seconds}"
    locks = [await tools.start(storectl, f"{peer} lock lock-{number} {hold}") for number in range(LOCKS)]
    await until_flood(crowd)
    grpc = await tools.start(storebench, f"put {peer} --json --rate {MODEST_RATE} --seconds {seconds} --warmup 0")
    with Native(ring.members[1].port) as http, Redis(ring.members[2].port) as redis:
        by_http, by_redis = await asyncio.gather(modest(http, "HTTP", seconds), modest(redis, "Redis", seconds))
    of_grpc = json.loads((await grpc.communicate())[0])
    return {
        **await of_crowd(crowd),
        "gRPC errors": sum(of_grpc["errors"].values()) + of_grpc["unsent"],
        "gRPC p99": of_grpc["latency_us"]["p99"] / 1000,
        **by_http,
        **by_redis,
        "locks": sum([await lock.wait() != 0 for lock in locks]),
        "memory": peak_mib(ring),
    }


async def flood_etcd(etcd: Etcd, tools: Tools, seconds: int, flags: str) -> Figures:
    """The same flood, with a modest client and holders of leases beside it. Those use etcd's gateway for HTTP."""
    ports = " ".join(str(member.port) for member in etcd.members)
    crowd = await tools.start(sys.executable, f"-B -m overload.etcd_crowd {ports} --seconds {seconds} {flags}", PIPE)
    await asyncio.sleep(seconds / 2)
    leases = [asyncio.create_task(keeps_lease(member.port, 2 * seconds)) for member in etcd.members]
    await until_flood(crowd)
    with Http(etcd.members[1].port) as http:
        by_http = await modest(http, "HTTP", seconds)
    lost = (await asyncio.gather(*leases)).count(False)
    return {**await of_crowd(crowd), **by_http, "locks": lost, "memory": peak_mib(etcd)}


async def until_flood(crowd: Process) -> None:
    assert crowd.stderr
    while not (line := await crowd.stderr.readline()).strip().endswith(b": overload"):
        if not line:
            raise BenchmarkError("the crowd has ended before its flood")


async def of_crowd(crowd: Process) -> Figures:
    phases = json.loads((await crowd.communicate())[0])["phases"]
    peak = phases["peak"]["good_per_second"]
    good, unknown = (phases["overload"][f"{outcome}_per_second"] for outcome in ("good", "unknown"))
    return {"peak": peak, "work": good / peak, "unknown": unknown / max(good + unknown, 1)}


async def keeps_lease(port: int, seconds: int) -> bool:
    """Renews a lease of etcd three times in its time to live, as its own client does."""
    end, ttl = time.monotonic() + seconds, LOCK_TTL
    with Http(port) as client:
        lease = (await client.post("/v3/lease/grant", {"TTL": ttl}))["ID"]
        expires = time.monotonic() + ttl
        while (sent := time.monotonic()) < min(end, expires):
            with suppress(RequestError):
                if "TTL" in (await client.post("/v3/lease/keepalive", {"ID": lease})).get("result", {}):
                    expires = sent + ttl
            await asyncio.sleep(sent + ttl / 3 - time.monotonic())
    return expires >= end


async def modest(client: Client, name: str, seconds: int) -> Figures:
    """Writes on a fixed schedule. A write's time counts from when it was due."""
    begun, errors = time.monotonic(), 0

    async def write(number: int) -> float:
        nonlocal errors
        due = begun + number / MODEST_RATE
        await asyncio.sleep(due - time.monotonic())
        try:
            await client.put(f"{name}/{number}")
        except RequestError:
            errors += 1
        return time.monotonic() - due

    waits = await asyncio.gather(*map(write, range(MODEST_RATE * seconds)))
    return {f"{name} errors": errors, f"{name} p99": statistics.quantiles(waits, n=100, method="inclusive")[-1] * 1000}


def peak_mib(cluster: Cluster) -> float:
    """The most memory that a member has had."""
    states = (Path(f"/proc/{it.process.pid}/status").read_text() for it in cluster.members if it.process)
    return max(int(status.split("VmHWM:")[1].split()[0]) for status in states) / 1024


async def pause(ring: Ring) -> Figures:
    """All nodes pause, while their clients repeat each write until it succeeds."""
    done = 0

    async def retrier(client: Native, number: int) -> None:
        nonlocal done
        await asyncio.sleep(random.uniform(0, PAUSE))
        while True:
            try:
                async with asyncio.timeout(2):
                    await client.put(f"large/{number}", "x" * RETRIER_BYTES)
            except (RequestError, TimeoutError):
                await asyncio.sleep(RETRY_AFTER)
            else:
                done += 1
                await asyncio.sleep(PAUSE)

    with ExitStack() as stack:
        clients = [stack.enter_context(Native(member.port)) for member in ring.members]
        tasks = [asyncio.create_task(retrier(clients[number % len(clients)], number)) for number in range(RETRIERS)]
        await asyncio.sleep(PAUSE)
        before = done
        for number in (signal.SIGSTOP, signal.SIGCONT):
            for member in ring.members:
                member.signal(number)
            await asyncio.sleep(PAUSE)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return {"recovery": (done - before) / max(before, 1)}
