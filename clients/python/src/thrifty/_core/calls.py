"""Retries and batches. A new exchange begins only after an `UnavailableError`, which means that nothing was done."""

import asyncio
from collections.abc import Sequence
from typing import TypeVar

from .._errors import ExhaustedError, ThriftyError, UnavailableError
from .._requests import Request, is_read
from .exchange import Exchange, WindowRefusedError
from .pipeline import BacklogError, OverloadError
from .repeats import is_repeatable
from .retries import LONGEST_PAUSE, OVERLOAD_SHARE, Retries
from .ring import Ring
from .too_old import OldNodeError, too_old

# The most requests of a client in progress. More of them would only make all of them late.
MAX_CALLS = 8192
# The most keys that a batch works on at the same time.
BATCH_WIDTH = 256

T = TypeVar("T")


async def call(ring: Ring, request: Request[T], timeout: float | None = None, *, may_repeat: bool = True) -> T:
    """Carries out a request within `timeout`, or else within that of the client."""
    if ring.calls >= MAX_CALLS:
        raise BacklogError(f"the request was not sent, as {MAX_CALLS} others are in progress: send fewer, or use batch")
    ring.calls += 1
    try:
        return await _call_with_retries(
            ring, request, timeout or ring.timeout, may_repeat and is_repeatable(request.message)
        )
    finally:
        ring.calls -= 1


async def _call_with_retries(ring: Ring, request: Request[T], timeout: float, wants_window: bool) -> T:
    retries = Retries(timeout)
    old_nodes: set[str] = set()
    while True:
        owners = ring.view.owners(request.key)
        node = await ring.choose(owners, retries.tried, retries.deadline)
        if not owners:  # The first connection has just brought the layout.
            owners = ring.view.owners(request.key)
            node = await ring.choose(owners, retries.tried, retries.deadline)
        try:
            return request.result(await Exchange(ring, request.message, owners, retries).run(node, wants_window))
        except WindowRefusedError:
            wants_window = False
        except OldNodeError as error:
            old_nodes.add(error.address)
            if old_nodes.issuperset(ring.view.addresses):
                raise too_old(error.address) from None
            retries.failed_at(node.address)
            if not await retries.pause():
                raise
        except BacklogError:
            raise
        except OverloadError:
            retries.failed_at(node.address)
            if not await retries.pause(OVERLOAD_SHARE):
                raise
        except UnavailableError as error:
            # A full ring stays full. But a read may only have met larger values than the pipeline expected.
            if isinstance(error, ExhaustedError) and not is_read(request.message):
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
            return await call(ring, request, may_repeat=False)
        except BacklogError:
            await asyncio.sleep(LONGEST_PAUSE)
