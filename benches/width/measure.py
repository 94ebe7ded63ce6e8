"""What all loads share: their surroundings, their result, and the loop of their callers."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from cluster.servers import BenchmarkError, Cluster, command

WARM_UP = 0.2
"""The length of the warm-up, as a part of the measured time."""

OVERTIME = 60
"""Seconds that a load generator may take beyond the measured time. Then it is stuck."""


@dataclass(frozen=True)
class Programs:
    folder: Path
    """It has the programs of thrifty."""
    etcd_bench: Path | None
    python: Path
    node_modules: Path


@dataclass(frozen=True)
class Turn:
    """One run of a load on one store."""

    cluster: Cluster
    port: int
    """Of the member that gets the requests: a node of thrifty, the master of Redis, or the leader of etcd."""
    programs: Programs
    seconds: float

    @property
    def address(self) -> str:
        return f"{self.cluster.members[0].host}:{self.port}"

    async def generate(self, *words: str | Path, stdin: str | None = None) -> str:
        """Runs a load generator, and ends it if it is stuck. Returns its output."""
        limit = f"{2 * self.seconds + OVERTIME:.0f}"
        return await command("timeout", "--foreground", "--verbose", limit, *words, stdin=stdin)


@dataclass(frozen=True)
class Result:
    rate: float
    """Successful requests per second."""
    errors: int = 0
    example: str = ""
    """The text of one error."""


class Load(ABC):
    @property
    def needs(self) -> tuple[str, ...]:
        """The names of the programs and libraries that it uses."""
        return ()

    @abstractmethod
    async def run(self, turn: Turn) -> Result:
        """Stores the keys that it needs, and measures. It raises an error if it has no rate that can be trusted."""


Request = Callable[[], Awaitable[object]]


async def closed_loop(callers: Sequence[Request], seconds: float) -> Result:
    """Each caller repeats its request, first for a warm-up. Errors count in both phases."""
    errors: Counter[str] = Counter()

    async def repeat(request: Request, end: float) -> int:
        successes = 0
        while time.monotonic() < end:
            try:
                await request()
                successes += 1
            except Exception as error:  # Each library has errors of its own.
                errors[describe(error)] += 1
        return successes

    async def phase(length: float) -> float:
        began = time.monotonic()
        successes = await asyncio.gather(*(repeat(request, began + length) for request in callers))
        return sum(successes) / (time.monotonic() - began)

    await phase(WARM_UP * seconds)
    rate = await phase(seconds)
    return Result(rate, errors.total(), next(iter(errors), ""))


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise BenchmarkError(f"{what} is {found!r:.60}, not {expected!r:.60}")


def describe(error: Exception) -> str:
    """One line, without the command line of a program, which may have a large value."""
    text = getattr(error, "stderr", None) or str(error) or type(error).__name__
    return " ".join(text.split())[:300]
