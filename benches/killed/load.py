"""The writes that go on during a fault."""

import asyncio
import itertools
import time
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from cluster.clients import Client, RequestError

RATE = 1000
"""Writes per second."""

COUNTERS = 16
"""Few enough that writes compete for each, and enough that each of five nodes nearly always coordinates one."""

KEYS = 1000


@dataclass
class Run:
    """The writes around one fault, and what became of them."""

    name: str
    errors: list[str] = field(default_factory=list)
    longest_wait: float = 0.0
    """Seconds from when a write was due until its reply or its error."""
    acknowledged: Counter[str] = field(default_factory=Counter)
    unknown: Counter[str] = field(default_factory=Counter)
    wrong_counters: list[str] = field(default_factory=list)

    @asynccontextmanager
    async def load(self, clients: Sequence[Client]) -> AsyncIterator[None]:
        """Starts writes on a fixed schedule, whether or not replies arrive. In the end, waits for all of them."""

        async def schedule() -> None:
            begun = time.monotonic()
            for number in itertools.count():
                due = begun + number / RATE
                if due > time.monotonic():
                    await asyncio.sleep(due - time.monotonic())
                # Each counter is written through all nodes in turn.
                client = clients[(number // (2 * COUNTERS) + number % (2 * COUNTERS) // 2) % len(clients)]
                writes.create_task(self.write(client, number, due))

        async with asyncio.TaskGroup() as writes:
            scheduler = writes.create_task(schedule())
            yield
            scheduler.cancel()

    async def write(self, client: Client, number: int, due: float) -> None:
        counter = self.counter(number // 2 % COUNTERS) if number % 2 else None
        try:
            if counter:
                await client.increment(counter)
                self.acknowledged[counter] += 1
            else:
                await client.put(f"value/{number // 2 % KEYS}")
        except RequestError as error:
            self.errors.append(str(error))
            if counter and not error.refused:
                self.unknown[counter] += 1
        self.longest_wait = max(self.longest_wait, time.monotonic() - due)

    async def check_counters(self, client: Client) -> bool:
        """Notes each counter that has lost an increment, or has counted one that was refused or counted before."""
        sums = {key: await client.count(key) for key in map(self.counter, range(COUNTERS))}
        for key, found in sums.items():
            least, most = self.acknowledged[key], self.acknowledged[key] + self.unknown[key]
            if not least <= found <= most:
                self.wrong_counters.append(f"{key} is {found} after {least} to {most} increments")
        return True

    def counter(self, number: int) -> str:
        return f"{self.name}/{number}"
