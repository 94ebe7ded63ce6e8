"""Locks, by the same rules as in the Rust client and `storectl lock`.

The holder stores a random id under the key, on the condition that the key has no value. This value expires unless the
holder renews it. After a write with an unknown outcome, the id shows whose value the key has.
"""

import asyncio
import math
import secrets
from contextlib import aclosing, suppress
from time import monotonic

from .._errors import ConditionNotMetError, OutcomeUnknownError, RefusedError, ThriftyError
from .._requests import Data, Delete, Duration, Get, Put, Touch, key_of, seconds_of
from .._results import Version
from ..store.v1 import store_pb2 as pb
from .calls import call
from .ring import Ring
from .streams import watch

DEFAULT_TTL = 10
# A holder needs some time to renew its lock.
MIN_TTL = 0.5
# Shares of the time to live: when a renewal begins, how long each of its requests may take, and the pause after a
# failure. They leave time for another node if the first one hangs.
RENEW_AFTER = 1 / 3
RENEW_TIMEOUT = 1 / 4
RENEW_PAUSE = 1 / 20
# The pause between attempts to take a lock whose key can't be watched.
POLL_INTERVAL = 0.1


class Lease:
    def __init__(self, ring: Ring, key: Data, ttl: Duration) -> None:
        self.token = 0
        self._ring = ring
        self._key = key_of(key)
        self._name = repr(key)
        self._ttl = seconds_of("the ttl of a lock", ttl, MIN_TTL)
        self._id = b""
        self._is_released = False
        # When the value expires. It counts from before the request was sent, so it is never too late.
        self._until = -math.inf
        self._why_lost = "it was not renewed in time"
        self._attempt: asyncio.Task[Version | None] | None = None
        self._keeper: asyncio.Task[None] | None = None

    @property
    def is_held(self) -> bool:
        return monotonic() < self._until

    def check_held(self) -> None:
        if not self.is_held:
            raise ThriftyError(
                f"the lock {self._name} was lost, because {self._why_lost}; "
                "another client may have held it since, so check the work that it protects"
            )

    async def acquire(self, wait: Duration | None) -> None:
        """Takes the lock. `release` must follow, even if this fails or is cancelled."""
        deadline = None if wait is None else monotonic() + seconds_of("wait", wait, least=0)
        while not self._is_released:  # Before Python 3.12, `wait_for` can swallow a cancellation.
            until = monotonic() + self._ttl
            # If the caller gives up, the attempt goes on, so that `release` can undo it.
            self._attempt = asyncio.create_task(self._take())
            version = await asyncio.shield(self._attempt)
            if version and monotonic() < until:
                self.token, self._until = version.hlc, until
                self._keeper = asyncio.create_task(self._keep(version))
                return
            try:
                await asyncio.wait_for(self._wait_until_free(), None if deadline is None else deadline - monotonic())
            except asyncio.TimeoutError:
                raise ConditionNotMetError(f"the lock {self._name} is not free: wait longer, or try later") from None

    async def lost(self, timeout: Duration | None) -> bool:
        assert self._keeper
        await asyncio.wait([self._keeper], timeout=None if timeout is None else seconds_of("timeout", timeout, least=0))
        return not self.is_held

    async def release(self) -> None:
        """Gives the lock back. If that fails, the lock expires by itself."""
        self._is_released, self._until = True, -math.inf
        if self._keeper:
            if self._keeper.done():  # The lock is lost already.
                return
            self._keeper.cancel()
        with suppress(ThriftyError):
            version = await self._attempt if self._attempt else None
            while version:
                try:
                    await call(self._ring, Delete(self._key, if_version=version))
                    return
                except ConditionNotMetError:  # Each renewal has changed the version.
                    version = await self._own_version()

    async def _take(self) -> Version | None:
        # Each attempt has its own id, so that a late write of an earlier one is not mistaken for it.
        self._id = secrets.token_hex(16).encode()
        try:
            return (await call(self._ring, Put(self._key, self._id, ttl=self._ttl, if_absent=True))).version
        except OutcomeUnknownError as unknown:
            try:
                return await self._own_version()
            except ThriftyError as error:
                raise unknown from error
        except ConditionNotMetError:
            found = await call(self._ring, Get(self._key))
        if found and not found.expires_at:
            raise RefusedError(f"{self._name} has a value that never expires, so it is no lock: choose another name")
        return None

    async def _wait_until_free(self) -> None:
        """Returns when another attempt is worthwhile."""
        is_taken = False
        try:
            async with aclosing(watch(self._ring, pb.WatchRequest(key=self._key, keys_only=True))) as pages:
                async for events in pages:
                    for event in events:
                        if event.type != "synced":
                            is_taken = bool(event.found and event.found.expires_at)
                        if event.type != "reset" and not is_taken:
                            return
        except ThriftyError:
            await asyncio.sleep(POLL_INTERVAL)

    async def _keep(self, version: Version) -> None:
        """Renews the lock until it is lost."""
        with suppress(asyncio.TimeoutError):
            while True:
                await asyncio.sleep(self._until - self._ttl * (1 - RENEW_AFTER) - monotonic())
                renewed = await asyncio.wait_for(self._renew(version), self._until - monotonic())
                if not renewed or not self.is_held:
                    break
                version, self._until = renewed
        self._until = -math.inf

    async def _renew(self, version: Version | None) -> tuple[Version, float] | None:
        """Returns the new version and expiry, or None if the key no longer has this holder's id."""
        timeout = min(self._ring.timeout, self._ttl * RENEW_TIMEOUT)
        while version:
            until = monotonic() + self._ttl
            with suppress(ThriftyError):
                return (await call(self._ring, Touch(self._key, self._ttl, version), timeout)).version, until
            # A renewal with an unknown outcome may have changed the version.
            with suppress(ThriftyError):
                version = await self._own_version(timeout)
            if version:
                await asyncio.sleep(self._ttl * RENEW_PAUSE)
        self._why_lost = "its key was deleted or overwritten"
        return None

    async def _own_version(self, timeout: float | None = None) -> Version | None:
        found = await call(self._ring, Get(self._key), timeout)
        return found.version if found and found.value == self._id else None
