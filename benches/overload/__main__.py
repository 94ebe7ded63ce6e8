"""Measures a ring of three nodes that gets ten times the load that it can serve.

  disk   the disks write 5 MB a second, and the flood has values of 10 KB
  cpu    the nodes keep their data in memory and share one processor; all clients have another one
  pause  clients use 40 % of the slow disks and retry; then all nodes pause for 10 s

Beside each flood, modest clients write over gRPC, HTTP and Redis, and three programs hold locks of 10 s. Each run has a
new ring. The program needs Linux, two processors and a C compiler. Its exit code is 1 unless each run holds.

With --etcd, three members of etcd get the floods instead. For `cpu`, their files are in /dev/shm.
"""

import argparse
import asyncio
import math
import os
import signal
import statistics
import sys
import tempfile
from pathlib import Path

from cluster.servers import Etcd, Ring, preload

from .loads import Figures, Tools, flood, flood_etcd, pause

LOADS = ["disk", "cpu", "pause"]
PROTOCOLS = ["gRPC", "HTTP", "Redis"]

FLOODS = {
    "disk": "--callers 64 --crowd 20000 --keys 1000 --value-bytes 10000",
    "cpu": "--callers 1000 --crowd 10000 --keys 100000 --value-bytes 100",
}
"""So many callers reach the peak, and their requests take about 100 ms. The crowd is the most calls of the flood in
progress. One processor must be able to decode them within their timeout."""

BOUNDS = {
    "peak": ("writes per second at the peak", 1, math.inf),
    "work": ("work done in the flood / the peak", 0.8, math.inf),
    "unknown": ("share of its writes with an unknown outcome", 0, 0.01),
    **{f"{it} errors": (f"a modest client of {it}: errors", 0, 0) for it in PROTOCOLS},
    **{f"{it} p99": (f"a modest client of {it}: p99 in ms", 0, 500) for it in PROTOCOLS},
    "locks": ("lost locks", 0, 0),
    "memory": ("most memory of a node in MiB", 0, 1024),
    "recovery": ("writes in the 10 s after the pause / before it", 0.9, math.inf),
}
"""For each figure: what it is, and its least and most values."""


def main() -> int:
    parser = argparse.ArgumentParser("overload", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver and the tools")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS, metavar="LOAD", help="default: all")
    parser.add_argument("--runs", type=int, default=5, help="of each load; default: 5")
    parser.add_argument("--seconds", type=int, default=15, help="of a flood, and of its peak; default: 15")
    parser.add_argument("--etcd", action="store_true", help="measure etcd instead")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    results: dict[str, list[Figures]] = {load: [] for load in options.loads if load in FLOODS or not options.etcd}
    for number in range(options.runs):
        for load, runs in results.items():
            within = "/dev/shm" if options.etcd and load == "cpu" else None
            with tempfile.TemporaryDirectory(prefix="overload-", dir=within) as work:
                runs.append(asyncio.run(measure(load, Path(work), options)))
            print(f"{load}, run {number + 1}: {', '.join(misses(runs[-1])) or 'held'}", file=sys.stderr)
    report(results)
    has_held = not any(misses(run) for runs in results.values() for run in runs)
    print(f"\noverload: {'HELD' if has_held else 'NOT HELD'}")
    return int(not has_held)


async def measure(load: str, work: Path, options: argparse.Namespace) -> Figures:
    if load == "cpu":
        serving, asking = (["taskset", "-c", str(it)] for it in sorted(os.sched_getaffinity(0))[:2])
    else:
        disk = Path(__file__).with_name("slow_disk_of_go.c" if options.etcd else "slow_disk.c")
        serving, asking = await preload(work, disk), []
    ring, etcd, tools = Ring(work, options.programs.resolve(), serving), Etcd(work, serving), Tools(asking)
    if load == "cpu":
        ring.storage = ["--memory"]
    try:
        if options.etcd:
            await etcd.start(3)
            return await flood_etcd(etcd, tools, options.seconds, FLOODS[load])
        await ring.start(3)
        return await (pause(ring) if load == "pause" else flood(ring, tools, options.seconds, FLOODS[load]))
    finally:
        for started in (tools, ring, etcd):
            started.close()


def misses(run: Figures) -> list[str]:
    return [f"{name} is {value:.3g}" for name, value in run.items() if not BOUNDS[name][1] <= value <= BOUNDS[name][2]]


def report(results: dict[str, list[Figures]]) -> None:
    print("| load | what | asked | median | least | most |")
    print("| --- " * 6 + "|")
    for load, runs in results.items():
        for name in runs[0]:
            (what, least, most), values = BOUNDS[name], [run[name] for run in runs]
            asked = f"at least {least}" if least else f"at most {most}"
            figures = " | ".join(f"{summary(values):.5g}" for summary in (statistics.median, min, max))
            print(f"| {load} | {what} | {asked} | {figures} |")


if __name__ == "__main__":
    sys.exit(main())
