"""Measures for how long a fault of their master stops stock clients of Redis, beside Redis with Sentinels.

redis-py, ioredis, node-redis and go-redis run in their mode for Sentinel, with timeouts of a second. Each sends one
write after the other, and a second program of each only subscribes. Every run has a new cluster on three machines: a
ring of thrifty, or a master of Redis with two replicas, and a Sentinel on each machine. The fault hits the master's
machine. Its Sentinel comes first in the clients' lists, which is the worst case.

  killed    SIGKILL
  hangs     SIGSTOP
  vanishes  all its packets are dropped
  leaves    SIGINT for thrifty, SIGTERM for Redis

One more client, redis-py without Sentinel and without retries, reaches the ring through deploy/haproxy.cfg.

The program needs Python 3.11, root, `unshare`, `ip`, `nft`, `redis-server` and `haproxy`, and the clients that
install.sh has installed. All run in network namespaces of their own. Its exit code is 1 if a client of thrifty doesn't
recover, or if a cluster doesn't start.
"""

import argparse
import asyncio
import itertools
import os
import signal
import statistics
import sys
import tempfile
import time
from contextlib import AsyncExitStack, closing
from pathlib import Path

from cluster.clients import RequestError
from cluster.network import enter_own_network, machines
from cluster.servers import LOOK_AGAIN, BenchmarkError, Cluster, RedisWithSentinels, Ring, command, masters_host

from . import writers
from .publishers import publishing
from .servers import HAPROXY, haproxy
from .writers import Writes, longest_gap

FAULTS = ["killed", "hangs", "vanishes", "leaves"]
STORES = [Ring.name, RedisWithSentinels.name]

RECOVER_WITHIN = 30.0
"""Seconds after which a client counts as stuck: several times what a failover takes."""

Results = dict[tuple[str, str], dict[str, list[Writes]]]
"""The runs by store and client, and then by fault."""


def main() -> int:
    parser = argparse.ArgumentParser("failover", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver")
    parser.add_argument("--clients", type=Path, required=True, help="the folder that install.sh has filled")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, metavar="FAULT", help="default: all")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help="default: both")
    parser.add_argument("--runs", type=int, default=3, help="of each fault and store; default: 3")
    options = parser.parse_args()
    if not os.access(options.programs / "storeserver", os.X_OK):
        parser.error(f"{options.programs} has no storeserver")
    if not (options.clients / "versions").exists():
        parser.error(f"{options.clients} has no clients: run benches/failover/install.sh first")
    if not enter_own_network("nft", "redis-server", "haproxy"):
        parser.error("this benchmark needs root, unshare, ip, nft, redis-server and haproxy")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    results: Results = {}
    try:
        with tempfile.TemporaryDirectory(prefix="failover-") as work:
            failures = asyncio.run(measure_all(Path(work), options, results))
    except KeyboardInterrupt:
        failures = ["interrupted"]
    report(results, options.faults, [", ".join((options.clients / "versions").read_text().splitlines()), *failures])
    return int(bool(failures))


async def measure_all(work: Path, options: argparse.Namespace, results: Results) -> list[str]:
    """Adds all runs to the results. Returns what has failed."""
    failures = []
    for store, fault, _ in itertools.product(options.stores, options.faults, range(options.runs)):
        cluster = Ring(work, options.programs.resolve(), []) if store == Ring.name else RedisWithSentinels(work)
        with machines([None] * 3) as cluster.machines, closing(cluster):
            try:
                await cluster.start(3)
                run = await measure(cluster, fault, options.clients.resolve())
            except (BenchmarkError, RequestError) as error:
                failures.append(f"gave up {store}, {fault}: {error}")
                print(failures[-1], cluster.last_words(), sep="\n", file=sys.stderr)
                continue
        for client, writes in run.items():
            results.setdefault((store, client), {}).setdefault(fault, []).append(writes)
            print(f"{store}, {fault}, {client}: {summary([writes])}", *writes.errors[-1:], sep="; ", file=sys.stderr)
            if store == Ring.name and not writes.has_recovered:
                failures.append(f"{client} has not recovered with {store}: {fault}")
    return failures


async def measure(cluster: Cluster, fault: str, clients: Path) -> dict[str, Writes]:
    """Runs all clients through one fault."""
    sentinels = cluster.sentinels if isinstance(cluster, RedisWithSentinels) else cluster.members
    host = await masters_host(sentinels[0])
    addresses = [f"{it.host}:{it.port}" for it in sorted(sentinels, key=lambda it: it.host != host)]
    commands = writers.with_sentinel(clients, addresses)
    servers = cluster.servers if isinstance(cluster, RedisWithSentinels) else cluster.members
    async with publishing(servers), AsyncExitStack() as stack:
        if isinstance(cluster, Ring):
            await stack.enter_async_context(haproxy(cluster.work, addresses))
            commands["redis-py through HAProxy"] = writers.plain(clients, HAPROXY)
        run = {
            name: await stack.enter_async_context(writers.running(words, cluster.work / f"{name}.log"))
            for name, words in commands.items()
        }
        if stuck := await unsteady(run):
            log = (cluster.work / f"{stuck[0]}.log").read_text().splitlines()
            raise BenchmarkError(f"{stuck[0]} doesn't work before the fault: {run[stuck[0]].errors[-1:] or log[:5]}")
        for writes in run.values():
            del writes.successes[:-1], writes.errors[:]
        # On a busy machine, the start of all these programs may have caused a switch.
        await cause(cluster, fault, await masters_host(sentinels[0]))
        stuck = await unsteady(run)
    for name, writes in run.items():
        writes.has_recovered = name not in stuck
    return run


async def unsteady(run: dict[str, Writes]) -> list[str]:
    """Waits until all clients write steadily. Returns those that don't in time."""
    begun = time.monotonic()
    while True:
        stuck = [name for name, writes in run.items() if not writes.is_steady(begun)]
        if not stuck or time.monotonic() - begun > RECOVER_WITHIN:
            return stuck
        await asyncio.sleep(LOOK_AGAIN)


async def cause(cluster: Cluster, fault: str, host: str) -> None:
    if fault == "vanishes":
        launcher = next(it.launcher for it in cluster.machines if it.host == host)
        drop = "add chain ip cut {0} {{ type filter hook {0} priority 0; policy drop; }}"
        await command(*launcher, "nft", "; ".join(["add table ip cut", drop.format("input"), drop.format("output")]))
        return
    leave = signal.SIGINT if isinstance(cluster, Ring) else signal.SIGTERM
    victims = [it for it in cluster.members if it.host == host]
    for victim in victims:
        victim.signal({"killed": signal.SIGKILL, "hangs": signal.SIGSTOP, "leaves": leave}[fault])
    if fault == "leaves":
        # A node that leaves serves its clients for a while, so the gap may come at its end.
        await asyncio.gather(*(victim.ended() for victim in victims))


def summary(runs: list[Writes]) -> str:
    if stuck := sum(not it.has_recovered for it in runs):
        return f"STUCK in {stuck} of {len(runs)}"
    gaps = [longest_gap(it.successes) for it in runs]
    worst = f" ({max(gaps):.1f})" if len(runs) > 1 else ""
    return f"{statistics.median(gaps):.1f}{worst} s, {max(len(it.errors) for it in runs)} failed"


def report(results: Results, faults: list[str], notes: list[str]) -> None:
    print(f"{time.strftime('%F')}, {os.cpu_count()} cores\n")
    print("| store | client |", " | ".join(faults), "|")
    print("| --- " * (len(faults) + 2) + "|")
    for (store, client), runs in results.items():
        print(f"| {store} | {client} |", " | ".join(summary(runs[it]) if it in runs else "" for it in faults), "|")
    print("\nThe longest gap between two writes that succeed, or messages: median (maximum). Then the most errors.")
    print(*notes, sep="\n")


if __name__ == "__main__":
    sys.exit(main())
