"""Semaphores, by the same rules as in the Rust client: the locks `KEY`, `KEY#2`, `KEY#3` and so on are their places.

A caller takes a free place at once if nobody waits, and before it gives up. Otherwise it queues for the lock
`KEY#queue`, and with the same ticket for the place that has the fewest waiters. The holder of `KEY#queue` is the first
waiter, and waits for all places.

So the next free place goes to the first waiter, and nobody starves behind a slow holder. Places that become free while
that role passes on go to their own waiters, so several are admitted together.
"""

import asyncio
import math
import random
from contextlib import suppress

from .._requests import Duration, Request, Response, key_of
from ..store.v1 import store_pb2 as pb
from .calls import call
from .clock import monotonic
from .lease import Lease, Leases, lock_ttl, no_lock
from .repeats import COUNTER_BITS

# The longest ttl of `KEY#queue`. If the first waiter dies, the next one gets its role after this time.
QUEUE_TTL = 5.0
# How many free places a caller tries before it reads them again, because others are taking them, too.
TRIES_PER_READ = 3
# The time that the next first waiter gets to queue for all places, before its predecessor may release one. Otherwise a
# very short job would pass its place to a later waiter.
HANDOVER_TIME = 0.01
# How long before its token a caller may have arrived that got `KEY#queue` at once.
ARRIVAL_MARGIN_MS = 1000

# The callers that hold a key or wait for it. A free one has none.
Callers = int


class Semaphore:
    """One caller's claim for a place. `release` must follow `acquire`, even if that fails or is cancelled."""

    def __init__(self, leases: Leases, key: bytes, name: str, ttl: Duration, text: str, holders: int) -> None:
        self._leases = leases
        self._name = name
        self._text = text
        self._keys = [key, *(key + b"#%d" % number for number in range(2, holders + 1))]
        self._ttl = lock_ttl(ttl)
        self._queue = Lease(leases, key_of(key + b"#queue"), name, min(self._ttl, QUEUE_TTL), text)
        self._places: list[Lease] = []  # Those for which it has asked.
        self._cleanup: asyncio.Task[None] | None = None

    async def acquire(self, seconds: float | None) -> Lease | None:
        """Returns None if no place was free in time."""
        deadline = math.inf if seconds is None else monotonic() + seconds
        # The first attempt is never cut short, so that its caller learns of errors.
        in_queue, *callers = await self._count([self._queue.key, *self._keys])
        if not in_queue or monotonic() >= deadline:
            taken = await self._take_free(callers)
            if taken or monotonic() >= deadline:
                return taken
        # The callers of a burst all find the same numbers, so chance decides among equal ones.
        shortest = min(range(len(callers)), key=lambda place: (callers[place], random.random()))
        with suppress(asyncio.TimeoutError):
            taken = await asyncio.wait_for(self._wait(shortest), None if seconds is None else deadline - monotonic())
            self._cleanup = asyncio.create_task(self._clean_up(taken))
            return taken
        await self._release_all()
        return await self._take_free(await self._count(self._keys))

    async def release(self) -> None:
        if self._cleanup and not self._leases.ring.is_inherited:
            await self._cleanup
        await self._release_all()

    async def _clean_up(self, taken: Lease) -> None:
        was_first = self._queue.is_taken
        await self._release_all(except_for=taken)
        if was_first:
            await asyncio.sleep(HANDOVER_TIME)

    async def _release_all(self, except_for: Lease | None = None) -> None:
        await asyncio.gather(*(lease.release() for lease in [self._queue, *self._places] if lease is not except_for))

    def _place(self, place: int) -> Lease:
        lease = Lease(self._leases, self._keys[place], self._name, self._ttl, self._text)
        self._places.append(lease)
        return lease

    async def _count(self, keys: list[bytes]) -> list[Callers]:
        return await asyncio.gather(*(call(self._leases.ring, _Count(key, self._name)) for key in keys))

    async def _take_free(self, callers: list[Callers]) -> Lease | None:
        """Takes the first free place. If another caller is quicker, it tries random ones, so a burst spreads out."""
        has_collided = False
        while True:
            free = [place for place, count in enumerate(callers) if not count]
            for _ in range(min(TRIES_PER_READ, len(free))):
                lease = self._place(free.pop(random.randrange(len(free)) if has_collided else 0))
                if await lease.try_acquire(may_wait=False):
                    return lease
                has_collided = True
            if not free:
                return None
            callers = await self._count(self._keys)

    async def _wait(self, own_place: int) -> Lease:
        """Returns the first place that it gets."""
        queue = self._queue
        waits: dict[asyncio.Task[None], Lease] = {}

        def wait_for(place: int) -> None:
            lease = self._place(place)
            lease.join_with(queue.ticket or _ticket_before(queue.token))
            waits[asyncio.create_task(lease.acquire())] = lease

        await queue.queue_up()
        try:
            wait_for(own_place)
            waits[asyncio.create_task(queue.acquire())] = queue
            if (taken := await _first_of(waits)) is not queue:
                return taken
            for place in range(len(self._keys)):
                if place != own_place:
                    wait_for(place)
            return await _first_of(waits)
        finally:
            for wait in waits:
                if not wait.cancel() and not wait.cancelled():
                    wait.exception()  # Otherwise asyncio would log it.


def _ticket_before(token: int) -> int:
    """The ticket of a first waiter that got none. Tickets are times in microseconds, so it precedes its burst."""
    return max(1, ((token >> COUNTER_BITS) - ARRIVAL_MARGIN_MS) * 1000)


async def _first_of(waits: dict[asyncio.Task[None], Lease]) -> Lease:
    """Removes the first wait that ends, and returns its lock."""
    await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    ended = next(wait for wait in waits if wait.done())
    ended.result()
    return waits.pop(ended)


class _Count(Request[Callers]):
    def __init__(self, key: bytes, name: str) -> None:
        self.key = key
        self.message = pb.PipelinedRequest(get=pb.GetRequest(key=key, count_waiters=True))
        self._name = name

    def result(self, response: Response) -> Callers:
        if not response.HasField("get"):
            return 0
        if not response.get.HasField("expires_at_ms"):
            raise no_lock(self._name)
        return 1 + response.get.waiters
