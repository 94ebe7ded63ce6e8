"""Takes a lock, or a place of a semaphore."""

import asyncio
from contextlib import suppress

from .._errors import ConditionNotMetError
from .._requests import Data, Duration, holder_count, key_of, seconds_of
from .clock import monotonic
from .lease import Lease, Leases
from .semaphore import Semaphore


class Acquisition:
    def __init__(self, leases: Leases, key: Data, ttl: Duration, text: str, holders: int) -> None:
        self._name = repr(key)
        self._lock: Lease | Semaphore
        if holder_count(holders) == 1:
            self._lock = Lease(leases, key_of(key), self._name, ttl, text)
        else:
            self._lock = Semaphore(leases, key_of(key), self._name, ttl, text, holders)

    async def acquire(self, wait: Duration | None) -> Lease:
        """`release` must follow, even if this fails or is cancelled."""
        seconds = None if wait is None else seconds_of("wait", wait, least=0)
        lock = self._lock
        if taken := await (lock.acquire(seconds) if isinstance(lock, Semaphore) else _acquire(lock, seconds)):
            return taken
        raise ConditionNotMetError(f"the lock {self._name} is not free: wait longer, or try later")

    async def release(self) -> None:
        await self._lock.release()


async def _acquire(lease: Lease, seconds: float | None) -> Lease | None:
    """Returns None if the lock was not free in time."""
    deadline = None if seconds is None else monotonic() + seconds
    # The first attempt is never cut short, so that its caller learns of errors.
    if await lease.try_acquire(may_wait=seconds != 0):
        return lease
    if seconds == 0:
        return None
    with suppress(asyncio.TimeoutError):
        await asyncio.wait_for(lease.acquire(), None if deadline is None else deadline - monotonic())
        return lease
    if lease.outage:
        raise lease.outage
    return None
