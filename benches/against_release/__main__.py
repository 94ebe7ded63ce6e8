"""Runs ordinary work on this build and on an earlier one, in turns: `just against-release`.

It fails if this build refuses what the earlier one serves, or takes a quarter more CPU time in the median. That is the
time of the nodes, of thrifty's tools and of its Python client. For pipelines of Redis, whose commands may wait for each
other, the time that passes counts, too. Some of these may take half as long again. It needs root, because each node has
a network namespace.
"""

import argparse
import asyncio
import itertools
import math
import os
import signal
import statistics
import sys
import tempfile
from contextlib import ExitStack, closing
from dataclasses import dataclass
from pathlib import Path

from cluster.network import enter_own_network, machines, slowed
from cluster.router import Link
from cluster.servers import BenchmarkError, Ring

from .loads import LOADS, Load, Turn

ADAPT = 10
"""Seconds until a ring has measured its links."""


@dataclass(frozen=True)
class Build:
    programs: Path
    python: Path
    """An interpreter that has its Python client."""


async def measure(load: Load, builds: tuple[Build, Build], rounds: int) -> list[list[Turn]]:
    """The turns of each build. Each has a ring of its own."""
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="against-release-")))
        made, rings = stack.enter_context(machines([None] * load.nodes)), []
        for build in builds:
            rings.append(stack.enter_context(closing(Ring(work, build.programs.resolve(), []))))
            rings[-1].machines = made
        await asyncio.gather(*(ring.start(load.nodes) for ring in rings))
        sides = list(zip(rings, builds, strict=True))
        for (ring, build), step in itertools.product(sides, load.before):
            await step(filling := Turn(ring, build.python))
            if filling.refused:
                raise BenchmarkError(f"could not fill the ring of {ring.programs}: {filling.refused[0]}")
        if load.round_trip_ms:
            pairs = itertools.combinations(made, 2)
            stack.enter_context(slowed([Link([one.host], [other.host], load.round_trip_ms) for one, other in pairs]))
            await asyncio.sleep(ADAPT)
        turns = [[Turn(ring, build.python) for _ in range(rounds)] for ring, build in sides]
        for number, both in enumerate(zip(*turns, strict=True)):
            # Each build goes first in half of the rounds.
            for turn in reversed(both) if number % 2 else both:
                await load.run(turn)
        return turns


def judge(name: str, earlier: list[Turn], now: list[Turn]) -> bool:
    """Prints the row of a load, and returns whether it holds."""
    then_ms, now_ms = (1e3 * statistics.median(turn.cpu_seconds for turn in it) for it in (earlier, now))
    then_seconds, now_seconds = (statistics.median(turn.seconds for turn in turns) for turns in (earlier, now))
    # A turn has no times if it was refused before they were measured.
    cpu_ratio = now_ms / then_ms if then_ms else math.nan
    time_ratio = now_seconds / then_seconds if then_seconds else math.nan
    load = LOADS[name]
    growth = max(cpu_ratio, time_ratio) if load.is_timed else cpu_ratio
    then_refused, now_refused = ([text for turn in it for text in turn.refused] for it in (earlier, now))
    # If both refuse some requests, their numbers vary too much for a closer comparison.
    always_more = min(len(turn.refused) for turn in now) > max(len(turn.refused) for turn in earlier)
    fault = ""
    if always_more or (now_refused and not then_refused):
        fault = f"REFUSED: {now_refused[0]:.200}"
    # A request that is refused costs less.
    elif growth * load.least_speed > 1 and len(now_refused) >= len(then_refused):
        fault = "SLOWER"
    times = f"{then_ms:10.1f}{now_ms:10.1f}{cpu_ratio:7.2f}{time_ratio:12.2f}"
    print(f"{name:22}{times}{len(then_refused):15}{len(now_refused):6}  {fault}".rstrip(), flush=True)
    return not fault


async def compare(options: argparse.Namespace) -> int:
    times = f"{'CPU ms then':>10}{'now':>9}{'ratio':>7}{'time ratio':>12}"
    print(f"{'load':22}{times}{'refused then':>15}{'now':>6}", flush=True)
    builds = Build(options.earlier, options.earlier_python), Build(options.programs, options.python)
    worse = []
    for name in options.loads:
        if not judge(name, *await measure(LOADS[name], builds, options.rounds)):
            worse.append(name)
    print(f"worse than the earlier build: {', '.join(worse) or 'no load'}")
    return 1 if worse else 0


def main() -> int:
    parser = argparse.ArgumentParser("against_release", description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with the programs of this build")
    parser.add_argument("--earlier", type=Path, required=True, help="that of the earlier build")
    parser.add_argument("--python", type=Path, required=True, help="an interpreter with the client of this build")
    parser.add_argument("--earlier-python", type=Path, required=True, help="one with that of the earlier build")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS, metavar="LOAD", help=" ".join(LOADS))
    parser.add_argument("--rounds", type=int, default=7, help="how often each build gets a load; default: 7")
    options = parser.parse_args()
    if options.rounds < 1:
        parser.error("--rounds must be at least 1")
    for folder, name in itertools.product((options.programs, options.earlier), ("server", "ctl", "bench")):
        if not os.access(folder / f"store{name}", os.X_OK):
            parser.error(f"{folder} has no store{name}")
    if not (os.path.exists("/dev/net/tun") and enter_own_network("nsenter")):
        sys.exit("against_release: can't make a network. That needs root, /dev/net/tun, unshare, nsenter and ip.")
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))
    try:
        return asyncio.run(compare(options))
    except BenchmarkError as error:
        sys.exit(f"gave up: {error}")
    except KeyboardInterrupt:
        sys.exit("interrupted")


if __name__ == "__main__":
    sys.exit(main())
