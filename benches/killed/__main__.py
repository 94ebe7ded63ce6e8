"""Measures what the fault of one node costs the clients of the other nodes, beside etcd.

Nodes on disk get 1,000 writes a second over the protocol of Redis: half are puts, and half increments of 16 shared
counters. A write's wait counts from when it was due, so a stalled ring can't hide it by receiving fewer requests. The
load begins before the fault, and lasts until the fault is undone and the ring has settled.

  killed   SIGKILL, and a new start
  hangs    SIGSTOP, and SIGCONT
  link     the node and one other lose their link; that other node has clients
  disk     no sync of the node returns
  restart  `storectl shutdown`, and a new start
  join     a node joins a ring of this size
  leave    a node leaves, so that the ring has this size again

The first four last 1.5 s in most runs. In two runs of ten, they last until the others can take the node for down; a
disk hangs for 14 s in four of ten. The leader of etcd is killed or hangs for 3 s, at the smallest size, with clients on
its followers.

`link` needs root, `unshare`, `ip` and `nft`; all servers then run in a network namespace of their own. `disk` needs a C
compiler. The program needs Python 3.11, and keeps the data in TMPDIR. Its exit code is 1 if a counter of thrifty is
wrong, or if the servers don't recover.
"""

import argparse
import asyncio
import os
import re
import resource
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from cluster.clients import Client
from cluster.network import enter_own_network
from cluster.servers import BenchmarkError, Cluster, Etcd, Ring, Server, command, preload, until

from .load import Run

FAULTS = ["killed", "hangs", "link", "disk", "restart", "join", "leave"]
ETCD_FAULTS = ["killed", "hangs"]

MARGIN = 0.25
"""Seconds of load before a fault, and after the recovery."""

SHORT = 1.5
"""Seconds that a fault lasts: five times the longest wait that is acceptable."""

LONG = {"killed": (7.0, 5), "hangs": (7.0, 5), "link": (7.0, 5), "disk": (14.0, 3)}
"""The seconds of a long fault, and after how many runs it recurs. The first run is a long one.

Gossip takes about 5 s to call a node down. A node can coordinate without its disk while its clock mark lasts: 10 s.
"""

ETCD = 3.0
"""Seconds that a fault lasts in etcd, whose followers begin an election after 1 to 2 s."""

WARM_CONNECTIONS = 16
"""The connections that each client opens before a run."""

Results = dict[tuple[str, str, int], list[Run]]
"""The runs by store, fault and size."""


def main() -> int:
    parser = argparse.ArgumentParser("killed", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver and storectl")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=FAULTS, metavar="FAULT", help="default: all")
    parser.add_argument("--sizes", nargs="+", type=int, default=[3, 5], metavar="NODES", help="default: 3 5")
    parser.add_argument("--runs", type=int, default=10, help="of each fault and size; default: 10")
    parser.add_argument("--etcd-runs", type=int, default=3, help="of each fault; default: 3")
    options = parser.parse_args()
    if min(options.sizes) < 3:
        parser.error("a ring needs at least 3 nodes to lose one")
    for program in ("storeserver", "storectl"):
        if not os.access(options.programs / program, os.X_OK):
            parser.error(f"{options.programs} has no {program}")

    faults, notes = list(options.faults), []
    if "link" in faults and not enter_own_network("nft"):
        faults.remove("link")
        notes.append("left out link: it needs root, unshare, ip and nft")
    if "disk" in faults and not shutil.which("cc"):
        faults.remove("disk")
        notes.append("left out disk: it needs a C compiler")
    if options.etcd_runs and not shutil.which("etcd"):
        options.etcd_runs = 0
        notes.append("left out etcd: it is not installed")
    # Each write that waits has a connection.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    results: Results = {}
    failures = []
    try:
        with tempfile.TemporaryDirectory(prefix="killed-") as work:
            failures = asyncio.run(measure_all(Path(work), options, faults, results))
    except KeyboardInterrupt:
        failures = ["interrupted"]
    report(results, notes + failures)
    is_wrong = any(run.wrong_counters for key, runs in results.items() if key[0] == Ring.name for run in runs)
    return int(is_wrong or bool(failures))


async def measure_all(work: Path, options: argparse.Namespace, faults: list[str], results: Results) -> list[str]:
    """Adds all runs to the results. Returns why clusters were given up; the others are still measured."""
    launcher = await preload(work, Path(__file__).with_name("hung_disk.c")) if "disk" in faults else []
    # A join and a leave undo each other, so they alternate, even if only one of them is reported.
    changes = ["join", "leave"] if {"join", "leave"} & set(faults) else []
    plan = [(fault, run) for fault in faults if fault not in changes for run in range(options.runs)]
    plan += [(fault, run) for run in range(options.runs) for fault in changes]
    plans: list[tuple[Cluster, int, list[tuple[str, int]]]] = [
        (Ring(work, options.programs.resolve(), launcher, groups="link" in faults), size, plan)
        for size in options.sizes
    ]
    if plan := [(fault, run) for fault in faults if fault in ETCD_FAULTS for run in range(options.etcd_runs)]:
        plans.append((Etcd(work), min(options.sizes), plan))

    failures = []
    for cluster, size, plan in plans:
        try:
            await cluster.start(size)
            for fault, number in plan:
                begun = time.monotonic()
                run = await measure(cluster, fault, number)
                if fault in faults:
                    results.setdefault((cluster.name, fault, size), []).append(run)
                    what = f"{cluster.name}, {size} nodes, {fault}, run {number + 1} ({time.monotonic() - begun:.1f} s)"
                    print(f"{what}: {len(run.errors)} errors, {run.longest_wait * 1000:.0f} ms", file=sys.stderr)
        except* BenchmarkError as errors:
            failures.append(f"gave up {cluster.name} with {size} nodes: {errors.exceptions[0]}")
            print(failures[-1], cluster.last_words(), sep="\n", file=sys.stderr)
        finally:
            cluster.close()
    return failures


async def measure(cluster: Cluster, fault: str, number: int) -> Run:
    """One run, which begins and ends with a settled cluster."""
    run, victim = Run(f"{fault}-{number}"), await cluster.victim(number)
    long, every = LONG.get(fault, (SHORT, 1))
    seconds = ETCD if isinstance(cluster, Etcd) else SHORT if number % every else long
    with ExitStack() as stack:
        healthy = [member for member in cluster.members if member is not victim or fault == "join"]
        clients = [stack.enter_context(cluster.client(member)) for member in healthy]
        await until("all nodes accept writes", partial(warm_up, clients))
        async with run.load(clients):
            await asyncio.sleep(MARGIN)
            await cause_and_undo(cluster, fault, victim, seconds)
            await cluster.settled()
            await asyncio.sleep(MARGIN)
        await until("the counters can be read", partial(run.check_counters, clients[0]))
    return run


async def warm_up(clients: list[Client]) -> bool:
    puts = (client.put(f"warm/{client.port}/{number}") for client in clients for number in range(WARM_CONNECTIONS))
    return not any(await asyncio.gather(*puts, return_exceptions=True))


async def cause_and_undo(cluster: Cluster, fault: str, victim: Server, seconds: float) -> None:
    match fault, cluster:
        case "killed", _:
            victim.signal(signal.SIGKILL)
            await asyncio.sleep(seconds)
            await victim.ended()
            await victim.start()
        case "hangs", _:
            victim.signal(signal.SIGSTOP)
            await asyncio.sleep(seconds)
            victim.signal(signal.SIGCONT)
        case "link", _:
            await cut_link(victim, cluster.members[cluster.members.index(victim) - 1], seconds)
        case "disk", _:
            (victim.folder / "hangs").touch()
            await asyncio.sleep(seconds)
            (victim.folder / "hangs").unlink()
        case "restart", Ring() as ring:
            await ring.end(victim, "shutdown")
            await asyncio.sleep(MARGIN)
            await victim.start()
        case "join", Ring() as ring:
            await ring.add()
        case "leave", Ring() as ring:
            await ring.end(victim, "leave")
            ring.members.remove(victim)


async def cut_link(one: Server, other: Server, seconds: float) -> None:
    """Drops all packets of the connections between two nodes. It drops them on arrival, so no sender gets an error."""
    # Connections keep their marks, so with the mark of an earlier cut, this one would cut that link again.
    mark = one.port << 16 | other.port
    rules = [
        "add table ip cut",
        "add chain ip cut sent { type filter hook output priority 0; }",
        "add chain ip cut received { type filter hook input priority 0; }",
        f"add rule ip cut sent meta skgid {one.group} tcp dport {other.port} ct mark set {mark}",
        f"add rule ip cut sent meta skgid {other.group} tcp dport {one.port} ct mark set {mark}",
        f"add rule ip cut received ct mark {mark} drop",
    ]
    await command("nft", "; ".join(rules))
    await asyncio.sleep(seconds)
    await command("nft", "delete table ip cut")
    # TCP doubles its pause after each lost packet, so the link may stay dead for as long again.
    await asyncio.sleep(seconds)


def report(results: Results, notes: list[str]) -> None:
    print(f"{time.strftime('%F')}, {os.cpu_count()} cores\n")
    print(
        "| store | fault | nodes | runs without an error | errors | counters "
        "| longest wait in ms, median | maximum | commonest error |"
    )
    print("| --- " * 9 + "|")
    for (store, fault, size), runs in results.items():
        # Errors that differ only in ids, addresses and numbers are the same.
        errors = Counter(re.sub(r"\b[0-9a-f]{8,}\b|\d+([.:]\d+)*", "N", text) for run in runs for text in run.errors)
        waits = [run.longest_wait * 1000 for run in runs]
        wrong = [f"{store}, {size} nodes: {counter}" for run in runs for counter in run.wrong_counters]
        notes = notes + wrong
        print(
            f"| {store} | {fault} | {size} | {sum(not run.errors for run in runs)} of {len(runs)} | {errors.total()} "
            f"| {f'{len(wrong)} WRONG' if wrong else 'exact'} | {statistics.median(waits):.0f} | {max(waits):.0f} "
            f"| {errors.most_common(1)[0][0][:120] if errors else ''} |"
        )
    print("\nA counter is exact if it has each acknowledged increment once, and besides only some of unknown outcome.")
    for note in notes:
        print(note)


if __name__ == "__main__":
    sys.exit(main())
