"""The client for threads."""

from __future__ import annotations

from collections.abc import Coroutine, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import TypeVar

from ._base import BaseClient, BaseLock, BaseStream
from ._core import calls, streams, thread
from ._core.lease import DEFAULT_TTL, Lease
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
    scan_request,
    watch_request,
)
from ._results import Event, Found, Written

T = TypeVar("T")


class Client(BaseClient):
    """A client of one ring. Threads can share it. Text is stored as UTF-8, and times are seconds or a timedelta."""

    def get(self, key: Data, *, consistency: Consistency = "quorum") -> Found | None:
        """Reads a key. Returns None if it has no value."""
        return _run(calls.call(self._ring, Get(key, consistency=consistency)))

    def put(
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
        return _run(calls.call(self._ring, put))

    def delete(
        self, key: Data, *, if_exists: bool = False, if_version: IfVersion = ..., consistency: Consistency = "quorum"
    ) -> Written:
        """Deletes a key. Without a condition, it is no error if the key has no value."""
        delete = Delete(key, if_exists=if_exists, if_version=if_version, consistency=consistency)
        return _run(calls.call(self._ring, delete))

    def increment(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> int:
        """Adds to a number, and returns the sum. A key without a value counts as 0; only then does `ttl` apply."""
        return _run(calls.call(self._ring, Increment(key, by, ttl)))

    def touch(self, key: Data, ttl: Duration | None, *, if_version: IfVersion = ...) -> Written:
        """Makes a value expire `ttl` from now, or never. Raises `ConditionNotMetError` if the key has no value."""
        return _run(calls.call(self._ring, Touch(key, ttl, if_version)))

    def batch(self, items: Iterable[Get | Put | Delete]) -> list[Found | Written | ThriftyError | None]:
        """Returns the result or the error of each item. Items for the same key run in order, others in parallel."""
        return _run(calls.batch(self._ring, batch_items(items)))

    def scan(
        self,
        prefix: Data = "",
        *,
        keys_only: bool = False,
        limit: int | None = None,
        consistency: Consistency = "quorum",
    ) -> Stream[Found]:
        """Lists the keys with a prefix: each one once, and not in alphabetical order."""
        return Stream(self, streams.scan(self._ring, scan_request(prefix, keys_only, limit, consistency)))

    def watch(
        self, key: Data | None = None, *, prefix: Data | None = None, keys_only: bool = False, marker: str = ""
    ) -> Stream[Event]:
        """Reports the current values of a key or a prefix, and then each change. Values in between may be skipped."""
        return Stream(self, streams.watch(self._ring, watch_request(key, prefix, keys_only, marker)))

    @contextmanager
    def lock(self, key: Data, *, ttl: Duration = DEFAULT_TTL, wait: Duration | None = None) -> Iterator[Lock]:
        """Holds a lock during a `with` block. If this process dies, others get the lock after `ttl`.

        Raises `ConditionNotMetError` if another client still holds the lock after `wait`. Raises `ThriftyError` at the
        end of the block if the lock was lost.
        """
        lease = Lease(self._leases, key, ttl)
        try:
            _run(lease.acquire(wait))
            yield Lock(lease)
            lease.check_held()
        finally:
            _wait(thread.clean_up(lease.release))

    def close(self) -> None:
        """Releases all locks, and closes the client. Requests, scans and watches that are in progress fail."""
        _wait(thread.clean_up(self._leases.close))
        self._ring.is_closed = True  # Also if the background thread does not run.

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Lock(BaseLock):
    """A lock that a `Client` holds, and renews in the background."""

    def lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lock is lost or released. Returns False if it is still held after `timeout`."""
        return _run(self._lease.lost(timeout))


class Stream(BaseStream[T]):
    """A scan or a watch. It ends when it is closed or dropped."""

    def __iter__(self) -> Stream[T]:
        return self

    def __next__(self) -> T:
        while isinstance(polled := self._poll(), Future):
            _wait(polled)
        if polled is None:
            raise StopIteration
        return polled

    def __enter__(self) -> Stream[T]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _run(work: Coroutine[None, None, T]) -> T:
    """Runs a coroutine in the background thread. Cancels it if the caller is interrupted."""
    future = thread.submit(work)
    try:
        _wait(future)
        return future.result()
    finally:
        future.cancel()


def _wait(future: Future[T]) -> None:
    with suppress(CancelledError):
        future.exception()
