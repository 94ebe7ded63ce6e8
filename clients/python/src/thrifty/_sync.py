"""The client for threads."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Iterable, Iterator
from concurrent.futures import CancelledError, Future
from contextlib import contextmanager, suppress
from typing import TypeAlias, TypeVar

from ._base import BaseClient, BaseLock, BaseStream, BaseTransaction
from ._core import calls, streams, thread, transaction
from ._core.lease import DEFAULT_TTL, Lease, holder
from ._core.transaction import DEFAULT_TIMEOUT, Run, Runs
from ._errors import InvalidError, ThriftyError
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
Function: TypeAlias = Callable[["Transaction"], T]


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

    def get_many(self, keys: Iterable[Data]) -> list[Found | None]:
        """Reads several keys as of one moment. The results have the order of the keys."""
        return _run(transaction.get_many(self._ring, gets_of(keys)))

    def transact(self, function: Function[T], *, timeout: Duration = DEFAULT_TIMEOUT) -> T:
        """Calls `function` with a handle, and returns its result. Its reads and writes take effect at one moment.

        If another client changes what it has read, the function runs again, so it should have no other effects. If that
        still happens after `timeout`, this raises `ConditionNotMetError`. If the function raises, nothing is written.
        """
        with Runs(self._queues, timeout) as runs:
            while True:
                run = Run(self._ring)
                try:
                    result = function(Transaction(run))
                    if inspect.iscoroutine(result):
                        result.close()
                        raise InvalidError("the function of a transaction is async, so it did not run: use AsyncClient")
                except Exception as error:
                    if _run(runs.is_last(run, error)):
                        raise
                else:
                    if _run(runs.is_last(run)):
                        return result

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
    def lock(
        self, key: Data, *, ttl: Duration = DEFAULT_TTL, wait: Duration | None = None, text: str = ""
    ) -> Iterator[Lock]:
        """Holds a lock during a `with` block. If this process dies, others get the lock after `ttl`.

        Raises `ConditionNotMetError` if another client still holds the lock after `wait`. Raises `LockLostError` at
        the end of the block if the lock was lost. Others can read `text` with `lock_holder`.
        """
        lease = Lease(self._leases, key, ttl, text)
        try:
            _run(lease.acquire(wait))
            yield Lock(lease)
            lease.check_held()
        finally:
            _wait(thread.clean_up(lease.release))

    def lock_holder(self, key: Data) -> LockHolder | None:
        """Returns the text and expiry of a lock, or None if it is free."""
        return _run(holder(self._ring, key))

    def close(self) -> None:
        """Releases all locks, and closes the client. Requests, scans and watches that are in progress fail."""
        _wait(thread.clean_up(self._leases.close))
        self._ring.is_closed = True  # Also if the background thread does not run.

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Transaction(BaseTransaction):
    """The handle that `Client.transact` passes to its function. Reads see the writes of this handle."""

    def get(self, key: Data) -> Value | None:
        """Reads a key. Returns None if it has no value."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Data]) -> list[Value | None]:
        """Reads several keys with one request."""
        return _run(self._state.read(gets_of(keys)))


class Lock(BaseLock):
    """A lock that a `Client` holds, and renews in the background."""

    def put(self, key: Data, value: Data, *, ttl: Duration | None = None, content_type: str = "") -> Written:
        """Stores a value only if this lock is held at that moment. Otherwise raises `LockLostError`."""
        return _run(transaction.write_under(self._lease, Put(key, value, ttl=ttl, content_type=content_type)))

    def delete(self, key: Data) -> Written:
        """Deletes a key only if this lock is held at that moment. Otherwise raises `LockLostError`."""
        return _run(transaction.write_under(self._lease, Delete(key)))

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
