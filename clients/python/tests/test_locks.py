"""Locks with many waiters, failing writes, and a client that closes."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from rings import TIMEOUT, Ring, wait_until

from thrifty import (
    AsyncClient,
    Client,
    ConditionNotMetError,
    Delete,
    InvalidError,
    OutcomeUnknownError,
    Put,
    ThriftyError,
    UnavailableError,
)
from thrifty._core import calls, streams
from thrifty._core.waits import put_in_turn
from thrifty._requests import Touch


def drop(monkeypatch: pytest.MonkeyPatch, kind: type, count: int) -> None:
    """The next writes of this kind do nothing and have an unknown outcome, as with a full or paused node."""

    async def call(ring: Any, request: Any, timeout: float | None = None) -> Any:
        nonlocal count
        if isinstance(request, kind) and count:
            count -= 1
            raise OutcomeUnknownError("the write was dropped")
        return await calls.call(ring, request, timeout)

    monkeypatch.setattr("thrifty._core.lease.call", call)


@pytest.fixture
def watches(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the watches of waiters."""
    spy = Mock(wraps=streams.watch)
    monkeypatch.setattr("thrifty._core.lease.watch", spy)
    return spy


@pytest.fixture
def waits(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the puts that wait for their turn."""
    spy = Mock(wraps=put_in_turn)
    monkeypatch.setattr("thrifty._core.lease.put_in_turn", spy)
    return spy


def without_queues(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes ignore that a put may wait, like those up to version 0.6.0."""

    async def call(ring: Any, request: Any, timeout: float | None = None) -> Any:
        if isinstance(request, Put):
            request.message.put.wait_ms, request.message.put.wants_ticket = 0, False
        return await calls.call(ring, request, timeout)

    monkeypatch.setattr("thrifty._core.lease.call", call)


def take(client: Client, key: str, wait: float = TIMEOUT) -> None:
    with client.lock(key, ttl=3600, wait=wait):
        pass


def test_free_lock_is_not_reported_as_held(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    drop(monkeypatch, Put, 2)
    take(client, key, wait=0)
    drop(monkeypatch, Put, 10)
    with pytest.raises(OutcomeUnknownError, match="dropped"):
        take(client, key)


def test_lock_is_renewed_although_its_client_takes_no_more_calls(
    client: Client, shared: Ring, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with client.lock(key, ttl=6) as lock, shared.client() as other:
        taken = other.get(key)
        with monkeypatch.context() as patch:
            patch.setattr(client._ring, "calls", calls.MAX_CALLS)
            wait_until(lambda: other.get(key) != taken)
        assert lock.is_held


def test_lost_lock_names_the_last_error(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    drop(monkeypatch, Touch, 100)
    with pytest.raises(ThriftyError, match=r"was lost.*dropped"), client.lock(key, ttl=3) as lock:
        lock.lost()


@pytest.mark.parametrize(("dropped", "remains"), [(2, False), (10, True)])
def test_release_is_repeated_a_few_times(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch, dropped: int, remains: bool
) -> None:
    drop(monkeypatch, Delete, dropped)
    take(client, key)
    assert bool(client.get(key)) == remains


@pytest.mark.parametrize(("has_queues", "callers"), [(True, 600), (False, 30)])
def test_waiters_need_watches_only_without_queues(
    shared: Ring, key: str, watches: Mock, monkeypatch: pytest.MonkeyPatch, has_queues: bool, callers: int
) -> None:
    if not has_queues:
        without_queues(monkeypatch)

    async def hold(client: AsyncClient) -> None:
        async with client.lock(key, ttl=3600):
            await client.increment(key + "count")

    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client:
            await asyncio.gather(*(hold(client) for _ in range(callers)))

    asyncio.run(main())
    assert watches.called != has_queues
    assert watches.call_count <= 2 * callers  # Each first attempt may also overtake one waiter.


def test_close_releases_locks_and_ends_waits(shared: Ring, client: Client, key: str, waits: Mock) -> None:
    block = client.lock(key, ttl=3600)
    block.__enter__()
    with ThreadPoolExecutor() as pool:
        waiters = [pool.submit(take, client, key) for _ in range(3)]
        wait_until(lambda: waits.called)
        with pytest.raises(ConditionNotMetError):
            take(client, key, wait=0.2)
        client.close()
        assert all(isinstance(waiter.exception(), InvalidError) for waiter in waiters)
    assert shared.client().get(key) is None
    with pytest.raises(ThriftyError, match="client was closed"):
        block.__exit__(None, None, None)


def test_waiter_outlasts_an_outage(ring: Ring, tmp_path: Path, waits: Mock) -> None:
    node, client = ring.start(data=tmp_path / "data"), ring.client()
    client.put("a", "holder", ttl=3600)
    client._ring.timeout = 3
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(take, client, "a")
        wait_until(lambda: waits.called)
        node.kill()
        wait_until(lambda: waits.call_count > 1 or waiter.done())
        with pytest.raises(ThriftyError, match="no node"):
            take(client, "a")
        ring.start(listen=node.address, data=tmp_path / "data")
        ring.client().delete("a")
        waiter.result()


def test_wait_that_ends_in_an_outage_says_so(ring: Ring, waits: Mock) -> None:
    node, client = ring.start(), ring.client()
    client.put("a", "holder", ttl=3600)
    client._ring.timeout = 0.5
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(take, client, "a", wait=5)
        wait_until(lambda: waits.called)
        node.kill()
        with pytest.raises(UnavailableError):
            waiter.result()
