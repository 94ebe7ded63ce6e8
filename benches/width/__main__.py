"""Measures each feature through each interface, beside Redis or etcd: `just width`.

thrifty and etcd have three nodes on disk. Redis has `appendfsync always` and two replicas, and no client waits for
these. A row has 64 callers and small values, unless it says otherwise. Only successful requests count. The table begins
with the worst ratios, and the errors follow it.
"""

import argparse
import asyncio
import os
import re
import shutil
import signal
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from cluster.clients import RequestError
from cluster.servers import BenchmarkError, Cluster, CommandError, Etcd, RedisWithReplicas, Ring, command

from .measure import Load, Programs, Result, Turn, describe
from .rows import GROUPS, Row
from .table import Measured, markdown

MEMBERS = 3

DURABLE = ("appendonly yes", "appendfsync always", 'save ""')

IDLE_LOAD = 0.15
"""The part of a core below which a cluster counts as idle."""

IDLE_WINDOW = 0.1
"""Seconds over which that is measured."""

IDLE_TIMEOUT = 3.0
"""Seconds that a cluster gets for its compactions, so that they don't slow down the next load."""


async def measure_group(rows: list[Row], programs: Programs, seconds: float) -> list[Measured]:
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="width-")))
        ring = Ring(work, programs.folder, [])
        peers = {"Redis": RedisWithReplicas(work, DURABLE), "etcd": Etcd(work)}
        for cluster in [ring, *(peers[name] for name in {row.peer for row in rows})]:
            stack.enter_context(closing(cluster))
            await cluster.start(MEMBERS)
        measured = []
        for row in rows:
            ours = await measure(row.ours, ring, programs, seconds)
            theirs = await measure(row.theirs, peers[row.peer], programs, seconds)
            measured.append(Measured(row, ours, theirs))
            print(measured[-1].line(), file=sys.stderr, flush=True)
        return measured


async def measure(load: Load, cluster: Cluster, programs: Programs, seconds: float) -> Result:
    """A load that fails has no rate, and the run goes on."""
    try:
        leader = (await cluster.leaders())[0] if isinstance(cluster, Etcd) else None
        result = await load.run(Turn(cluster, (leader or cluster.members[0]).port, programs, seconds))
    except (BenchmarkError, RequestError, OSError, EOFError) as error:
        result = Result(0, 1, describe(error))
    await wait_until_idle(cluster)
    return result


async def wait_until_idle(cluster: Cluster) -> None:
    deadline = time.monotonic() + IDLE_TIMEOUT
    while time.monotonic() < deadline:
        before = sum(member.cpu_seconds() for member in cluster.members)
        await asyncio.sleep(IDLE_WINDOW)
        if sum(member.cpu_seconds() for member in cluster.members) - before < IDLE_LOAD * IDLE_WINDOW:
            return


async def is_installed(need: str, programs: Programs) -> bool:
    in_python = {"thrifty for Python": "thrifty", "redis-py": "redis"}
    in_node = {"thrifty for Node": "thrifty-kv", "ioredis": "ioredis"}
    if need in in_python:
        return await succeeds(programs.python, "-B", "-c", f"import {in_python[need]}")
    if need in in_node:
        return bool(shutil.which("node")) and (programs.node_modules / in_node[need]).exists()
    if need == "benches/etcd":
        return programs.etcd_bench is not None and os.access(programs.etcd_bench, os.X_OK)
    if need.startswith("store"):
        return os.access(programs.folder / need, os.X_OK)
    return bool(shutil.which(need))


async def succeeds(*words: str | Path) -> bool:
    try:
        await command(*words)
    except (CommandError, OSError):
        return False
    return True


def find_etcd_bench(folder: Path) -> Path | None:
    """The newest program that `cargo bench --no-run --bench etcd` has built."""
    built = [path for path in folder.glob("build/thrifty/*/out/etcd-*") if re.fullmatch("etcd-[0-9a-f]+", path.name)]
    return max(built, key=lambda path: path.stat().st_mtime, default=None)


async def compare(chosen: list[Row], programs: Programs, seconds: float) -> None:
    left_out = []
    for need in sorted({need for row in chosen for need in row.needs}):
        if await is_installed(need, programs):
            continue
        if names := [row.name for row in chosen if need in row.needs]:
            left_out.append(f"Left out, because {need} is missing: {', '.join(names)}.")
            print(left_out[-1], file=sys.stderr)
        chosen = [row for row in chosen if need not in row.needs]
    measured = []
    for group in GROUPS:
        if rows := [row for row in group if row in chosen]:
            measured += await measure_group(rows, programs, seconds)
    print(markdown(measured, left_out))


def main() -> None:
    rows = [row for group in GROUPS for row in group]
    parser = argparse.ArgumentParser("width", description=__doc__, epilog="rows: " + " ".join(row.name for row in rows))
    parser.add_argument("--programs", type=Path, required=True, help="the folder with the programs of thrifty")
    parser.add_argument("--etcd-bench", type=Path, help="the program of benches/etcd; default: that in PROGRAMS/build")
    parser.add_argument("--python", type=Path, default=sys.executable, help="one that has our client and redis-py")
    parser.add_argument("--node-modules", type=Path, default="node_modules", help="it has our client and ioredis")
    parser.add_argument("--seconds", type=float, default=1.5, help="how long each store gets a load; default: 1.5")
    parser.add_argument("--rows", nargs="+", default=[""], metavar="WORD", help="only those with a word in their name")
    options = parser.parse_args()
    if not 0.01 <= options.seconds <= 120:
        parser.error("--seconds must be between 0.01 and 120")
    if not os.access(options.programs / "storeserver", os.X_OK):
        parser.error(f"{options.programs} has no storeserver")
    for word in options.rows:
        if not any(word in row.name for row in rows):
            parser.error(f"no row has `{word}` in its name; --help lists them")
    chosen = [row for row in rows if any(word in row.name for word in options.rows)]
    folder = options.programs.resolve()
    etcd_bench = options.etcd_bench.resolve() if options.etcd_bench else find_etcd_bench(folder)
    # The interpreter of a venv is a link, which must not be resolved.
    programs = Programs(folder, etcd_bench, options.python, options.node_modules.resolve())
    # A shell starts a program in the background with SIGINT ignored.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        asyncio.run(compare(chosen, programs, options.seconds))
    except BenchmarkError as error:
        sys.exit(f"gave up: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    main()
