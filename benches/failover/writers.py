"""The programs that write or subscribe, and what they report."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

STEADY = 2.0
"""Seconds for which a client has to write without a gap, before the fault and after it."""

GAP = 0.5
"""Seconds between two successful writes that count as a gap. A writer pauses for 20 ms."""


@dataclass
class Writes:
    """The outcomes of one client's writes. For a subscriber, each message counts as a successful one."""

    successes: list[float] = field(default_factory=list)
    """The time of each."""
    errors: list[str] = field(default_factory=list)
    has_recovered: bool = False

    def is_steady(self, since: float) -> bool:
        """Whether the client has written without a gap for the last seconds, all of which came after `since`."""
        now = time.monotonic()
        return now - since > STEADY and longest_gap([now - STEADY, *self.after(now - STEADY), now]) < GAP

    def after(self, moment: float) -> list[float]:
        return [it for it in self.successes if it > moment]


def longest_gap(times: Sequence[float]) -> float:
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def with_sentinel(folder: Path, addresses: list[str]) -> dict[str, list[str]]:
    """The command of each client that `install.sh` has put into the folder."""
    commands = {
        "redis-py": [f"{folder}/python/bin/python", f"{folder}/write.py", "sentinel", *addresses],
        "redis-py as a subscriber": [f"{folder}/python/bin/python", f"{folder}/subscribe.py", *addresses],
    }
    for library in ["ioredis", "node-redis"]:
        commands[library] = ["node", f"{folder}/client.mjs", library, "write", *addresses]
        commands[f"{library} as a subscriber"] = ["node", f"{folder}/client.mjs", library, "subscribe", *addresses]
    if (folder / "client").exists():
        commands["go-redis"] = [f"{folder}/client", "write", *addresses]
        commands["go-redis as a subscriber"] = [f"{folder}/client", "subscribe", *addresses]
        # It follows the Sentinel that answers first, whatever their order. This one has to discover the others.
        commands["go-redis, given only the master's Sentinel"] = [f"{folder}/client", "write", addresses[0]]
    return commands


def plain(folder: Path, address: str) -> list[str]:
    return [f"{folder}/python/bin/python", f"{folder}/write.py", "plain", address]


@asynccontextmanager
async def running(words: list[str], log: Path) -> AsyncIterator[Writes]:
    writes = Writes()
    with log.open("w") as stderr:
        process = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE, stderr=stderr)

    async def read() -> None:
        assert process.stdout
        async for line in process.stdout:
            if line == b"ok\n":
                writes.successes.append(time.monotonic())
            else:
                writes.errors.append(line.decode().strip())

    reader = asyncio.create_task(read())
    try:
        yield writes
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
        await reader
