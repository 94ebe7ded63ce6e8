"""Which node to call for a group. All clients begin with the same one, and go on to the next when a call fails."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from ..._errors import ThriftyError, UnavailableError
from ..calls import Retries
from ..node import Node
from ..ring import Ring

# The average pause after all nodes have failed. It is short beside the shortest lease.
PAUSE = 0.2

T = TypeVar("T")


class Nodes:
    def __init__(self, ring: Ring, group: str) -> None:
        self.has_answered = False  # The current call sets this when it works.
        self._ring = ring
        self._key = group.encode()
        self._retries = Retries(ring.timeout)

    @property
    def deadline(self) -> float:
        """When `call` gives up, unless a node answers."""
        return self._retries.deadline

    async def call(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """Calls one node after the other. Fails if one refuses, or if none has answered for the client's timeout."""
        self._retries.restart()
        while True:
            node, self.has_answered = await self._choose(), False
            try:
                return await call(node)
            except ThriftyError as error:
                if self.has_answered:
                    self._retries = Retries(self._ring.timeout)
                self._retries.failed_at(node.address)
                if not isinstance(error, UnavailableError) or not await self._retries.pause():
                    raise

    async def pause(self) -> None:
        """Waits between a `call` that has failed and the next one."""
        await asyncio.sleep(PAUSE * random.uniform(0.5, 1.5))

    async def _choose(self) -> Node:
        if not self._ring.view.addresses:  # The first connection brings the layout.
            await self._ring.choose([], (), self.deadline)
        return await self._ring.choose(self._ring.view.owners(self._key), self._retries.tried, self.deadline)
