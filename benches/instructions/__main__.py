"""Counts the instructions that all nodes execute for one request: `just instructions`.

Clocks vary by 10 % on a shared machine, which hides small gains. These counts hardly vary. They leave out the kernel
and the client. It needs Linux, valgrind and a C compiler.
"""

import argparse
import asyncio
import json
import random
import sys
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

from cluster.clients import LOOPBACK, VALUE, Redis, RequestError
from cluster.servers import BenchmarkError, storebench

from .callgrind import CACHE_MISSES, INSTRUCTIONS, CountedRing, Profile

RECORDED = Path(__file__).with_name("recorded.json")

MOST_GROWTH = 0.03

KEYS = 20_000

PIPELINE = 256
"""The commands in a pipeline of Redis, and the callers of the Rust client."""

REQUESTS = 40 * PIPELINE

SHOWN_FUNCTIONS = 12

RINGS = {"memory": (1, ["--memory"]), "disk": (3, ["--data-dir", "data"])}
"""The number of nodes, and their storage."""


async def redis(template: str, ring: CountedRing, *, fills: bool) -> None:
    """A pipeline begins when the last one has ended."""
    keys = range(KEYS) if fills else random.Random(1).choices(range(KEYS), k=REQUESTS)
    client = Redis(ring.members[0].port)
    reader, writer = await asyncio.open_connection(client.host, client.port)
    with closing(writer):
        for first in range(0, len(keys), PIPELINE):
            commands = [template.format(f"{key:012}").split() for key in keys[first : first + PIPELINE]]
            writer.write(b"".join(client.encode(*words) for words in commands))
            for _ in commands:
                if isinstance(reply := await client.read_reply(reader), RequestError):
                    raise BenchmarkError(f"`{template}` has failed: {reply}")


async def rust(workload: str, ring: CountedRing, *, fills: bool) -> None:
    words = [workload, f"--peer={LOOPBACK}:{ring.members[0].port}", f"--keys={KEYS}", f"--callers={PIPELINE}"]
    words += ["--warmup=0", *(["--preload", f"--requests={8 * PIPELINE}"] if fills else [f"--requests={REQUESTS}"])]
    await storebench(*ring.slowed, ring.programs / "storebench", *words)


LOADS = {
    "SET": partial(redis, f"SET key:{{}} {VALUE}"),
    "GET": partial(redis, "GET key:{}"),
    "INCR": partial(redis, "INCR sum:{}"),
    "HSET": partial(redis, f"HSET map:{{}} field {VALUE}"),
    "put": partial(rust, "put"),
    "get": partial(rust, "get"),
    "transfer": partial(rust, "transfer"),
}
"""Each sends its requests for random keys. If it `fills` the ring, it gives each key a value instead."""


async def measure(programs: Path, place: str, name: str, events: tuple[str, ...] = INSTRUCTIONS) -> Profile:
    """Counts one load on a ring of its own."""
    with tempfile.TemporaryDirectory() as work, closing(await CountedRing.create(Path(work), programs, events)) as ring:
        size, ring.storage = RINGS[place]
        await ring.start(size)
        await LOADS["SET" if name == "GET" else name](ring, fills=True)
        return await ring.count(partial(LOADS[name], ring, fills=False))


def compare(earlier: Profile, now: Profile) -> None:
    """Prints the functions that have changed most."""
    for function in sorted(earlier | now, key=lambda it: -abs(now[it] - earlier[it]))[:SHOWN_FUNCTIONS]:
        before, change = earlier[function] / REQUESTS, (now[function] - earlier[function]) / REQUESTS
        print(f"{before:25,.0f} {change:+7,.0f} {function:.150}")


async def main() -> int:
    parser = argparse.ArgumentParser(prog="instructions", description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver and storebench")
    parser.add_argument("--earlier", type=Path, help="such a folder of another build, to compare each function with")
    parser.add_argument("--rings", nargs="+", choices=RINGS, default=RINGS, help="one node in memory, or three on disk")
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS, help="those in capitals are of Redis")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--record", action="store_true", help="save the counts, instead of failing if one has grown")
    mode.add_argument("--cache-misses", action="store_true", help="count simulated misses of the first cache instead")
    options = parser.parse_args()
    recorded, grown = json.loads(RECORDED.read_text()), []
    events = CACHE_MISSES if options.cache_misses else INSTRUCTIONS
    for place, name in ((place, name) for place in options.rings for name in options.loads):
        row, profile = f"{place} {name}", await measure(options.programs.resolve(), place, name, events)
        count = profile.total() // REQUESTS
        growth = 0 if options.cache_misses else count / recorded.get(row, count) - 1
        unit = "cache misses" if options.cache_misses else f"instructions, {growth:+6.1%} beside the recorded count"
        print(f"{row:16}{count:9,} {unit}", flush=True)
        if options.earlier:
            earlier = await measure(options.earlier.resolve(), place, name, events)
            print(f"{'  earlier':16}{earlier.total() // REQUESTS:9,}")
            compare(earlier, profile)
        if options.record:
            recorded[row] = count
            RECORDED.write_text(json.dumps(recorded, indent=2) + "\n")
        elif growth > MOST_GROWTH:
            grown.append(row)
    if grown:
        print(f"over {MOST_GROWTH:.0%} more than recorded: {', '.join(grown)}; find the cause with --earlier")
    return 1 if grown else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
