"""Which node to call for a group. All clients begin with the same one, and go on to the next when a call fails."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from logging import WARNING
from typing import TypeVar

from ..._errors import ThriftyError, UnavailableError
from ..connection import CONNECT_TIMEOUT
from ..loop import log
from ..node import Node
from ..retries import READ_SHARE, Retries
from ..ring import Ring

# The average pause after all nodes have failed. It is short beside the shortest lease.
PAUSE = 0.2
# A node ends its reason with this. The errors that gRPC makes itself have the same code, but not these words.
NOTHING_DONE = "; nothing was done"

T = TypeVar("T")


class Nodes:
    def __init__(self, ring: Ring, group: str, is_worker: bool = False) -> None:
        self.has_answered = False  # The current call sets this when it works.
        self.reason = ""  # The last one that a node has given since a call worked. It says more than a timeout.
        self._ring = ring
        self._key = group.encode()
        self._is_worker = is_worker
        self._retries = Retries(ring.timeout)

    @property
    def deadline(self) -> float:
        """When `call` gives up, unless a node answers."""
        return self._retries.deadline

    async def call(self, call: Callable[[Node], Awaitable[T]]) -> T:
        """Calls one node after the other. Fails if one refuses, or if none has answered for the client's timeout."""
        try:
            return await self._call_with_retries(call)
        except UnavailableError as error:
            raise self.explained(error) from None

    def explained(self, error: UnavailableError) -> UnavailableError:
        """Adds the reason of a node to an error that lacks it."""
        return error if self.reason in str(error) else type(error)(f"{error} (the last answer was from {self.reason})")

    async def pause(self) -> None:
        """Waits between a `call` that has failed and the next one."""
        await asyncio.sleep(PAUSE * random.uniform(0.5, 1.5))

    async def _call_with_retries(self, call: Callable[[Node], Awaitable[T]]) -> T:
        self._retries.restart()
        failed: set[str] = set()
        while True:
            node, self.has_answered = await self._choose(), False
            try:
                return await call(node)
            except ThriftyError as error:
                if self.has_answered:
                    self._retries, self.reason = Retries(self._ring.timeout), ""
                    failed.clear()
                elif self._is_worker and node.address not in failed:
                    # On a slow ring, only the node that is moving shards may get a write through. So each gets a try.
                    failed.add(node.address)
                    self._retries.restart()
                if str(error).endswith(NOTHING_DONE):
                    self.reason = str(error).removesuffix(NOTHING_DONE)
                self._retries.failed_at(node.address)
                if not isinstance(error, UnavailableError) or not await self._retries.pause():
                    raise

    async def _choose(self) -> Node:
        if not self._ring.view.addresses:  # The first connection brings the layout.
            await self._ring.choose([], (), self.deadline)
        owners = self._ring.view.owners(self._key)
        if self._is_worker:  # Workers at different nodes hold each other up, so the right node is worth a wait.
            timeout = min(CONNECT_TIMEOUT, self._ring.timeout * READ_SHARE)
            await self._ring.connect_best(owners, self._retries.tried, timeout)
        return await self._ring.choose(owners, self._retries.tried, self.deadline)


class Outage:
    """Logs one warning. A node needs seconds to find that it has no quorum, so its reason may need another one."""

    def __init__(self) -> None:
        self._has_warned = self._has_reason = False

    def warn(self, message: str, has_reason: bool = False) -> None:
        if not self._has_warned or (has_reason and not self._has_reason):
            self._has_warned, self._has_reason = True, has_reason
            log(WARNING, message)
