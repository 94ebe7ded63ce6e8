"""Takes a lock, or one of the locks of a semaphore.

A semaphore consists of the locks `KEY`, `KEY#2`, `KEY#3` and so on. Its waiters queue for the lock `KEY#queue`, so only
the first of them waits for those.
"""

import asyncio
from contextlib import suppress

from .._errors import ConditionNotMetError, UnavailableError
from .._requests import Data, Duration, holder_count, key_of, seconds_of
from .clock import monotonic
from .lease import Lease, Leases, holder

# The longest ttl of the lock for which the waiters of a semaphore queue. A dead waiter blocks them so long.
QUEUE_TTL = 5.0


class Acquisition:
    def __init__(self, leases: Leases, key: Data, ttl: Duration, text: str, holders: int) -> None:
        def lease(suffix: str, ttl: Duration = ttl) -> Lease:
            return Lease(leases, key_of(key) + suffix.encode(), repr(key), ttl, text)

        self._ring = leases.ring
        self._name = repr(key)
        self._locks = [lease(""), *(lease(f"#{number}") for number in range(2, holder_count(holders) + 1))]
        self._queue = [lease("#queue", min(self._locks[0].ttl, QUEUE_TTL))] if holders > 1 else []
        self._unused: asyncio.Future[list[None]] | None = None

    async def acquire(self, wait: Duration | None) -> Lease:
        """`release` must follow, even if this fails or is cancelled."""
        seconds = None if wait is None else seconds_of("wait", wait, least=0)
        deadline = None if seconds is None else monotonic() + seconds
        first = (self._queue or self._locks)[0]
        taken: Lease | None = None
        if seconds == 0 and self._queue:
            taken = await self._take_free()
        # The first attempt is never cut short, so that its caller learns of errors.
        elif await first.try_acquire(may_wait=seconds != 0):
            taken = await self._take_free() if self._queue else first
        if not taken and seconds != 0:
            with suppress(asyncio.TimeoutError):
                taken = await asyncio.wait_for(self._wait(first), None if deadline is None else deadline - monotonic())
        if not taken:
            if outage := next((it.outage for it in self._locks + self._queue if it.outage), None):
                raise outage
            raise ConditionNotMetError(f"the lock {self._name} is not free: wait longer, or try later")
        if self._queue:
            self._unused = asyncio.gather(*(it.release() for it in self._locks + self._queue if it is not taken))
        return taken

    async def release(self) -> None:
        if self._queue:
            await asyncio.gather(*(lease.release() for lease in self._locks + self._queue))
        else:
            await self._locks[0].release()

    async def _wait(self, first: Lease) -> Lease:
        await first.acquire()
        if not self._queue:
            return first
        with suppress(UnavailableError):
            if taken := await self._take_free():
                return taken
        waits = {asyncio.create_task(lease.acquire()): lease for lease in self._locks}
        try:
            done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            ended = done.pop()
            ended.result()
            return waits[ended]
        finally:
            for wait in waits:
                if not wait.cancel() and not wait.cancelled():
                    wait.exception()  # Otherwise asyncio would log it.

    async def _take_free(self) -> Lease | None:
        found = await asyncio.gather(*(holder(self._ring, lease.key) for lease in self._locks))
        for lease, other in zip(self._locks, found, strict=True):
            if not other and await lease.try_acquire(may_wait=False):
                return lease
        return None
