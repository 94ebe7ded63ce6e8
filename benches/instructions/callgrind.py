"""A ring whose nodes run under callgrind, with [slow clocks](slow_clock.c)."""

import asyncio
import re
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Self

from cluster.clients import Http
from cluster.servers import Ring, command, preload, until

SLOW_CLOCK = Path(__file__).with_name("slow_clock.c")

CALLGRIND = [
    "valgrind",
    "--tool=callgrind",
    "--instr-atstart=no",
    "--fair-sched=yes",
    "--callgrind-out-file=profile",
    "--compress-strings=no",
    "--separate-recs=1",
]

SLOW_ALLOCATION = re.compile(r"(?!mi_(free|(theap_)?(m|re|z)alloc(_aligned)?)$|_mi_page_malloc_zero$)_?mi_")
"""The functions of mimalloc beside its fast path. Their work depends on how the heap happens to be filled."""

INSTRUCTIONS = ("Ir",)

CACHE_MISSES = ("I1mr", "D1mr", "D1mw")
"""Those of the first level, for instructions and data."""

Profile = Counter[str]
"""The events of each function, without those of the functions that it calls."""


def parse(lines: Iterable[str], events: tuple[str, ...]) -> Profile:
    """Sums these events in a file of callgrind. It leaves out the slow clocks and slow allocations."""
    profile, function, is_own, is_call = Profile(), "", False, False
    columns: list[str] = []
    for line in lines:
        if line.startswith("events:"):
            columns = line.split()
        elif line.startswith("ob="):
            is_own = SLOW_CLOCK.stem in line
        elif line.startswith("fn="):
            function = re.sub(r"::h[0-9a-f]{16}\b.*", "", line.removeprefix("fn=").strip())
        elif line[:1] in "0123456789+-*" and not is_call and not is_own and not SLOW_ALLOCATION.match(function):
            profile[function] += sum(int(it) for name, it in zip(columns, line.split(), strict=False) if name in events)
        is_call = line.startswith("calls=")
    return profile


class CountedRing(Ring):
    """`slowed` has the words that start a client with the clocks of the nodes."""

    def __init__(self, work: Path, programs: Path, slowed: list[str], events: tuple[str, ...]) -> None:
        cache = f"--cache-sim={'no' if events == INSTRUCTIONS else 'yes'}"
        super().__init__(work, programs, [*slowed, *CALLGRIND, cache])
        self.slowed, self.events = slowed, events

    @classmethod
    async def create(cls, work: Path, programs: Path, events: tuple[str, ...]) -> Self:
        (work / "since").write_bytes(bytes(8))
        return cls(work, programs, [*await preload(work, SLOW_CLOCK), f"SLOW_CLOCK={work / 'since'}"], events)

    async def start(self, size: int) -> None:
        await super().start(size)
        await until("no link counts as slow", self.has_quick_links)
        with (self.work / "since").open("r+b") as since:
            since.write(time.monotonic_ns().to_bytes(8, sys.byteorder))

    async def has_quick_links(self) -> bool:
        """Otherwise each request would rank its coordinators."""
        for node in self.members:
            with Http(node.port) as client:
                if "thrifty_link_round_trip_seconds 0" not in (await client.get_text("/metrics")).splitlines():
                    return False
        return True

    async def count(self, load: Callable[[], Awaitable[None]]) -> Profile:
        """The events of all nodes during a load."""
        await self.tell_all("instrumentation", "on")
        await load()
        await self.tell_all("dump")
        profile = Profile()
        for file in (file for node in self.members for file in node.folder.glob("profile.*")):
            profile += parse(file.read_text().splitlines(), self.events)
            file.unlink()
        return profile

    async def tell_all(self, *words: str) -> None:
        running = [node.process for node in self.members if node.process]
        await asyncio.gather(*(command("vgdb", f"--pid={process.pid}", *words) for process in running))
