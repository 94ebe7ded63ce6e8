"""Measures job queues on thrifty, beside Redis with `appendfsync always`, two replicas and three Sentinels.

BullMQ, RQ and Celery each run a producer and four workers, as clients of Sentinel. Every run has a new cluster on three
machines. A run without a fault measures the speed of one library. In the others, all libraries are busy while a fault
hits the master's machine. Its Sentinel comes first in the clients' lists, which is the worst case.

  killed  SIGKILL
  hangs   SIGSTOP, and SIGCONT after 15 s
  cut     the other machines can't reach it for 15 s, but the clients can

The program needs Python 3.11, root, `unshare`, `ip`, `nft` and `redis-server`, and the libraries that install.sh has
installed. All run in network namespaces of their own. Its exit code is 1 if thrifty loses a job that its library moves
atomically, or if a run is given up.
"""

import argparse
import asyncio
import itertools
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path

from cluster.clients import RequestError
from cluster.network import enter_own_network, machines
from cluster.servers import BenchmarkError, Cluster, RedisWithSentinels, Ring, masters_host

from . import faults, speed
from .faults import FAULTS, Outcome
from .jobs import LIBRARIES, Jobs, Library
from .speed import Speed

STORES = [Ring.name, RedisWithSentinels.name]
NAMES = [library.name for library in LIBRARIES]


@dataclass
class Results:
    speeds: dict[tuple[Library, str], Speed] = field(default_factory=dict)
    """By library and store."""
    outcomes: dict[tuple[Library, str, str], Outcome] = field(default_factory=dict)
    """By library, fault and store."""
    failures: list[str] = field(default_factory=list)


def main() -> int:
    parser = argparse.ArgumentParser("queues", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver")
    parser.add_argument("--clients", type=Path, required=True, help="the folder that install.sh has filled")
    parser.add_argument("--libraries", nargs="+", choices=NAMES, default=NAMES, help="default: all")
    parser.add_argument("--faults", nargs="*", choices=FAULTS, default=FAULTS, help="default: all; may be empty")
    parser.add_argument("--stores", nargs="+", choices=STORES, default=STORES, help="default: both")
    parser.add_argument("--seconds", type=float, default=5, help="at the full rate; 0 leaves the speed out; default: 5")
    options = parser.parse_args()
    if not os.access(options.programs / "storeserver", os.X_OK):
        parser.error(f"{options.programs} has no storeserver")
    if not (options.clients / "versions").exists():
        parser.error(f"{options.clients} has no libraries: run benches/queues/install.sh first")
    if not enter_own_network("nft", "redis-server"):
        parser.error("this benchmark needs root, unshare, ip, nft and redis-server")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    results = Results()
    try:
        with tempfile.TemporaryDirectory(prefix="queues-") as work:
            asyncio.run(measure_all(Path(work), options, results))
    except KeyboardInterrupt:
        results.failures.append("interrupted")
    versions = ", ".join((options.clients / "versions").read_text().splitlines())
    print(f"{time.strftime('%F')}, {os.cpu_count()} cores, {versions}")
    report_speeds(results)
    report_outcomes(results, "Libraries that move a job atomically:", is_atomic=True)
    report_outcomes(results, "Celery pops a job and then notes it, so it can lose one with any store:", is_atomic=False)
    print("", *results.failures, sep="\n")
    return int(bool(results.failures))


async def measure_all(work: Path, options: argparse.Namespace, results: Results) -> None:
    libraries = [library for library in LIBRARIES if library.name in options.libraries]
    runs: list[tuple[str | None, list[Library]]] = [(None, [library]) for library in libraries if options.seconds > 0]
    runs += [(fault, libraries) for fault in options.faults]
    for (fault, chosen), store in itertools.product(runs, options.stores):
        try:
            async with started(work, options.programs.resolve(), store) as cluster:
                jobs = [await connect(cluster, library, options.clients.resolve()) for library in chosen]
                if fault is None:
                    found = results.speeds[chosen[0], store] = await speed.measure(jobs[0], options.seconds)
                    print(f"{store}, {chosen[0].name}: {found.rate:.0f} jobs/s", file=sys.stderr)
                    continue
                outcomes = await faults.measure(cluster, fault, jobs)
        except (BenchmarkError, RequestError) as error:
            results.failures.append(f"gave up {store}, {fault or chosen[0].name}: {error}")
            print(results.failures[-1], file=sys.stderr)
            continue
        for library, outcome in zip(chosen, outcomes, strict=True):
            results.outcomes[library, fault, store] = outcome
            print(f"{store}, {fault}, {library.name}: {outcome}", file=sys.stderr)
            if store == Ring.name and library.is_atomic and outcome.lost:
                results.failures.append(f"{store} has lost {outcome.lost} jobs of {library.name}: {fault}")


@asynccontextmanager
async def started(work: Path, programs: Path, store: str) -> AsyncIterator[Cluster]:
    durable = ["appendonly yes", "appendfsync always"]
    cluster = Ring(work, programs, []) if store == Ring.name else RedisWithSentinels(work, durable)
    with machines([None] * 3) as cluster.machines, closing(cluster):
        try:
            await cluster.start(3)
            yield cluster
        except (BenchmarkError, RequestError):
            print(cluster.last_words(), file=sys.stderr)
            raise


async def connect(cluster: Cluster, library: Library, clients: Path) -> Jobs:
    sentinels = cluster.sentinels if isinstance(cluster, RedisWithSentinels) else cluster.members
    host = await masters_host(sentinels[0])
    addresses = [f"{it.host}:{it.port}" for it in sorted(sentinels, key=lambda sentinel: sentinel.host != host)]
    return Jobs(library, clients, addresses, cluster.members[0].folder / f"{library.name}.log")


def report_speeds(results: Results) -> None:
    if not results.speeds:
        return
    print("\n| library | store | jobs/s | of Redis's rate | from a push to its worker, ms: median | p95 |")
    print("| --- " * 6 + "|")
    for (library, store), found in results.speeds.items():
        redis = results.speeds.get((library, RedisWithSentinels.name))
        ratio = f"{found.rate / redis.rate:.2f}" if redis and store == Ring.name else ""
        delays = f"{found.median_ms():.1f} | {found.p95_ms():.1f}"
        print(f"| {library.name} | {store} | {found.rate:.0f} | {ratio} | {delays} |")


def report_outcomes(results: Results, title: str, *, is_atomic: bool) -> None:
    rows = [
        f"| {library.name} | {fault} | {store} | {outcome.acknowledged} | {outcome.lost} | {outcome.held} "
        f"| {outcome.repeated} | {outcome.pause:.1f} |"
        for (library, fault, store), outcome in results.outcomes.items()
        if library.is_atomic == is_atomic
    ]
    if rows:
        print(f"\n{title}\n")
        print("| library | fault | store | acknowledged | **lost** | still stored | done twice | longest pause, s |")
        print("| --- " * 8 + "|", *sorted(rows, key=lambda row: row.split()[1]), sep="\n")


if __name__ == "__main__":
    sys.exit(main())
