"""The client for asyncio."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from typing import TypeAlias, TypeVar

from ._base import BaseClient, BaseLock, BaseStream, BaseTransaction
from ._core import calls, streams, thread, transaction
from ._core.lease import DEFAULT_TTL, Lease, holder
from ._core.transaction import DEFAULT_TIMEOUT, Run, Runs
from ._errors import ThriftyError
from ._requests import (
    Consistency,
    Data,
    Delete,
    Duration,
    Get,
    IfVersion,
    Increment,
    Put,
    Touch,
    batch_items,
    gets_of,
    scan_request,
    watch_request,
)
from ._results import Event, Found, LockHolder, Value, Written

T = TypeVar("T")
Function: TypeAlias = Callable[["AsyncTransaction"], Awaitable[T]]


class AsyncClient(BaseClient):
    """A client of one ring. Tasks can share it. Text is stored as UTF-8, and times are seconds or a timedelta."""

    async def get(self, key: Data, *, consistency: Consistency = "quorum") -> Found | None:
        """Reads a key. Returns None if it has no value."""
        return await _run(calls.call(self._ring, Get(key, consistency=consistency)))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        content_type: str = "",
        if_absent: bool = False,
        if_exists: bool = False,
        if_version: IfVersion = ...,
        consistency: Consistency = "quorum",
    ) -> Written:
        """Stores a value, which expires after `ttl`. Raises `ConditionNotMetError` if the condition does not hold."""
        put = Put(
            key,
            value,
            ttl=ttl,
            content_type=content_type,
            if_absent=if_absent,
            if_exists=if_exists,
            if_version=if_version,
            consistency=consistency,
        )
        return await _run(calls.call(self._ring, put))

    async def delete(
        self, key: Data, *, if_exists: bool = False, if_version: IfVersion = ..., consistency: Consistency = "quorum"
    ) -> Written:
        """Deletes a key. Without a condition, it is no error if the key has no value."""
        delete = Delete(key, if_exists=if_exists, if_version=if_version, consistency=consistency)
        return await _run(calls.call(self._ring, delete))

    async def increment(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> int:
        """Adds to a number, and returns the sum. A key without a value counts as 0; only then does `ttl` apply."""
        return await _run(calls.call(self._ring, Increment(key, by, ttl)))

    async def touch(self, key: Data, ttl: Duration | None, *, if_version: IfVersion = ...) -> Written:
        """Makes a value expire `ttl` from now, or never. Raises `ConditionNotMetError` if the key has no value."""
        return await _run(calls.call(self._ring, Touch(key, ttl, if_version)))

    async def batch(self, items: Iterable[Get | Put | Delete]) -> list[Found | Written | ThriftyError | None]:
        """Returns the result or the error of each item. Items for the same key run in order, others in parallel."""
        return await _run(calls.batch(self._ring, batch_items(items)))

    async def get_many(self, keys: Iterable[Data]) -> list[Found | None]:
        """Reads several keys as of one moment. The results have the order of the keys."""
        return await _run(transaction.get_many(self._ring, gets_of(keys)))

    async def transact(self, function: Function[T], *, timeout: Duration = DEFAULT_TIMEOUT) -> T:
        """Calls `function` with a handle, and returns its result. Its reads and writes take effect at one moment.

        If another client changes what it has read, the function runs again, so it should have no other effects. If that
        still happens after `timeout`, this raises `ConditionNotMetError`. If the function raises, nothing is written.
        """
        with Runs(self._queues, timeout) as runs:
            while True:
                run = Run(self._ring)
                try:
                    result = await function(AsyncTransaction(run))
                except Exception as error:
                    if await _run(runs.is_last(run, error)):
                        raise
                else:
                    if await _run(runs.is_last(run)):
                        return result

    def scan(
        self,
        prefix: Data = "",
        *,
        keys_only: bool = False,
        limit: int | None = None,
        consistency: Consistency = "quorum",
    ) -> AsyncStream[Found]:
        """Lists the keys with a prefix: each one once, and not in alphabetical order."""
        return AsyncStream(self, streams.scan(self._ring, scan_request(prefix, keys_only, limit, consistency)))

    def watch(
        self, key: Data | None = None, *, prefix: Data | None = None, keys_only: bool = False, marker: str = ""
    ) -> AsyncStream[Event]:
        """Reports the current values of a key or a prefix, and then each change. Values in between may be skipped."""
        return AsyncStream(self, streams.watch(self._ring, watch_request(key, prefix, keys_only, marker)))

    @asynccontextmanager
    async def lock(
        self, key: Data, *, ttl: Duration = DEFAULT_TTL, wait: Duration | None = None, text: str = ""
    ) -> AsyncIterator[AsyncLock]:
        """Holds a lock during an `async with` block. If this process dies, others get the lock after `ttl`.

        Raises `ConditionNotMetError` if another client still holds the lock after `wait`. Raises `LockLostError` at
        the end of the block if the lock was lost. Others can read `text` with `lock_holder`.
        """
        lease = Lease(self._leases, key, ttl, text)
        try:
            await _run(lease.acquire(wait))
            yield AsyncLock(lease)
            lease.check_held()
        finally:
            await _wait(thread.clean_up(lease.release))

    async def lock_holder(self, key: Data) -> LockHolder | None:
        """Returns the text and expiry of a lock, or None if it is free."""
        return await _run(holder(self._ring, key))

    async def close(self) -> None:
        """Releases all locks, and closes the client. Requests, scans and watches that are in progress fail."""
        await _wait(thread.clean_up(self._leases.close))
        self._ring.is_closed = True  # Also if the background thread does not run.

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class AsyncTransaction(BaseTransaction):
    """The handle that `AsyncClient.transact` passes to its function. Reads see the writes of this handle."""

    async def get(self, key: Data) -> Value | None:
        """Reads a key. Returns None if it has no value."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[Value | None]:
        """Reads several keys with one request."""
        return await _run(self._state.read(gets_of(keys)))


class AsyncLock(BaseLock):
    """A lock that an `AsyncClient` holds, and renews in the background."""

    async def put(self, key: Data, value: Data, *, ttl: Duration | None = None, content_type: str = "") -> Written:
        """Stores a value only if this lock is held at that moment. Otherwise raises `LockLostError`."""
        return await _run(transaction.write_under(self._lease, Put(key, value, ttl=ttl, content_type=content_type)))

    async def delete(self, key: Data) -> Written:
        """Deletes a key only if this lock is held at that moment. Otherwise raises `LockLostError`."""
        return await _run(transaction.write_under(self._lease, Delete(key)))

    async def lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False if it is still held after `timeout`."""
        return await _run(self._lease.lost(timeout))


class AsyncStream(BaseStream[T]):
    """A scan or a watch. It ends when it is closed or dropped."""

    def __aiter__(self) -> AsyncStream[T]:
        return self

    async def __anext__(self) -> T:
        while isinstance(polled := self._poll(), Future):
            await _wait(polled)
        if polled is None:
            raise StopAsyncIteration
        return polled

    async def __aenter__(self) -> AsyncStream[T]:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()


async def _run(work: Coroutine[None, None, T]) -> T:
    """Runs a coroutine in the background thread. Cancels it if the caller is cancelled."""
    future = thread.submit(work)
    try:
        await _wait(future)
        return future.result()
    finally:
        future.cancel()


async def _wait(future: Future[T]) -> None:
    """Unlike `asyncio.wrap_future`, this passes no cancellation on, in either direction."""
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # The caller's loop has been closed.
            loop.call_soon_threadsafe(done.set)

    future.add_done_callback(wake)
    await done.wait()
