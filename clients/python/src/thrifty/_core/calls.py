"""Retries and batches. A request is only sent again after an `UnavailableError`, which means that nothing was done."""

import asyncio
import random
from collections.abc import Sequence
from time import monotonic
from typing import TypeVar

from .._errors import ExhaustedError, ThriftyError, UnavailableError
from .._requests import Request, is_read
from .pipeline import BacklogError
from .ring import Ring

# The pause before a retry doubles from the first to the longest one.
FIRST_PAUSE = 0.01
LONGEST_PAUSE = 0.5
# A retry needs this share of the timeout. A later one would risk an unknown outcome, with little chance of success.
RETRY_SHARE = 0.1
# A read waits for one node for this share of the timeout. The rest is for another node, in case the first one hangs.
READ_SHARE = 0.5
# The most requests of a client in progress. More of them would only make all of them late.
MAX_CALLS = 8192
# The most keys that a batch works on at the same time.
BATCH_WIDTH = 256

T = TypeVar("T")


class Retries:
    """The failed attempts of one request."""

    def __init__(self, timeout: float) -> None:
        self.tried: set[str] = set()
        self._timeout = timeout
        self.restart()

    def restart(self) -> None:
        self.deadline = monotonic() + self._timeout
        self._pause = FIRST_PAUSE

    def failed_at(self, address: str) -> None:
        if address in self.tried:  # All live nodes have had their turn.
            self.tried.clear()
        self.tried.add(address)

    async def pause(self) -> bool:
        """Waits before the next attempt. Returns False if there is no time for one."""
        pause = self._pause * random.uniform(0.5, 1.5)
        self._pause = min(2 * self._pause, LONGEST_PAUSE)
        if monotonic() + pause >= self.deadline - self._timeout * RETRY_SHARE:
            return False
        await asyncio.sleep(pause)
        return True


async def call(ring: Ring, request: Request[T], timeout: float | None = None) -> T:
    """Carries out a request within `timeout`, or else within that of the client."""
    if ring.calls >= MAX_CALLS:
        raise BacklogError(f"the request was not sent, as {MAX_CALLS} others are in progress: send fewer, or use batch")
    ring.calls += 1
    try:
        return await _call_with_retries(ring, request, timeout or ring.timeout)
    finally:
        ring.calls -= 1


async def _call_with_retries(ring: Ring, request: Request[T], timeout: float) -> T:
    retries, reads = Retries(timeout), is_read(request.message)
    while True:
        owners = ring.view.owners(request.key)
        node = await ring.choose(owners, retries.tried, retries.deadline)
        if not owners:  # The first connection has just brought the layout.
            owners = ring.view.owners(request.key)
            node = await ring.choose(owners, retries.tried, retries.deadline)
        deadline = min(retries.deadline, monotonic() + timeout * READ_SHARE) if reads else retries.deadline
        # Otherwise this owner would forward the request to the first one, which may hang.
        coordinate_here = node.address in owners[1:]
        try:
            return request.result(await node.pipeline.send(request.message, coordinate_here, deadline))
        except BacklogError:
            raise
        except UnavailableError as error:
            # A full ring stays full. But a read may only have met larger values than the pipeline expected.
            if isinstance(error, ExhaustedError) and not reads:
                raise
            retries.failed_at(node.address)
            if not await retries.pause():
                raise


async def batch(ring: Ring, requests: Sequence[Request[T]]) -> list[T | ThriftyError]:
    """Runs many calls at once, which then share the frames of the pipelines."""
    ring.check_open()
    by_key: dict[bytes, list[int]] = {}
    for index, request in enumerate(requests):
        by_key.setdefault(request.key, []).append(index)
    queue = iter(by_key.values())
    results: dict[int, T | ThriftyError] = {}
    outage: UnavailableError | None = None

    async def work() -> None:
        nonlocal outage
        for indexes in queue:
            for index in indexes:
                try:
                    results[index] = outage or await _call_despite_backlog(ring, requests[index])
                except ThriftyError as error:
                    results[index] = error.with_traceback(None)
                    # Otherwise each of the remaining items might wait for its own timeout.
                    if isinstance(error, UnavailableError) and not isinstance(error, ExhaustedError):
                        outage = UnavailableError(f"the item was not sent, because an earlier one failed: {error}")

    await asyncio.gather(*(work() for _ in range(min(BATCH_WIDTH, len(by_key)))))
    return [results[index] for index in range(len(requests))]


async def _call_despite_backlog(ring: Ring, request: Request[T]) -> T:
    """An item of a batch does not fail because the other items, perhaps with large values, have kept it waiting."""
    while True:
        try:
            return await call(ring, request)
        except BacklogError:
            await asyncio.sleep(LONGEST_PAUSE)
