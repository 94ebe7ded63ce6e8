"""Locks with many waiters, failing writes, and a client that closes."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from rings import TIMEOUT, Ring, value, wait_until

from thrifty import (
    AsyncClient,
    Client,
    ConditionNotMetError,
    Delete,
    InvalidError,
    LockLostError,
    OutcomeUnknownError,
    Put,
    ThriftyError,
    UnavailableError,
)
from thrifty._core import calls
from thrifty._core.connection import Connection
from thrifty._core.lease import POLL_INTERVAL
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
def waits(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Counts the puts that wait for their turn."""
    spy = Mock(wraps=put_in_turn)
    monkeypatch.setattr("thrifty._core.lease.put_in_turn", spy)
    return spy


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


def test_many_waiters_of_one_client_get_their_turns(shared: Ring, client: Client, key: str) -> None:
    callers = 600

    async def hold(client: AsyncClient) -> None:
        async with client.lock(key, ttl=3600):
            await client.increment(key + "count")

    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client:
            await asyncio.gather(*(hold(client) for _ in range(callers)))

    asyncio.run(main())
    assert value(client, key + "count") == str(callers).encode()


def test_one_call_checks_all_locks_of_a_client(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, batch = [], Connection.batch

    async def count(connection: Connection, request: Any, timeout: float) -> Any:
        sizes.append(len(request.items))
        return await batch(connection, request, timeout)

    monkeypatch.setattr(Connection, "batch", count)
    with pytest.raises(LockLostError), ExitStack() as stack:  # noqa: PT012
        locks = [stack.enter_context(client.lock(f"{key}/{number}", ttl=3600)) for number in range(20)]
        wait_until(lambda: len(locks) in sizes)
        client.delete(f"{key}/7")
        assert locks[7].lost(TIMEOUT)
        assert sum(lock.is_held for lock in locks) == len(locks) - 1


def test_waiter_does_not_ask_again_after_each_ttl(client: Client, key: str, waits: Mock) -> None:
    client.put(key, "holder", ttl=3600)
    began = time.monotonic()
    with pytest.raises(ConditionNotMetError), client.lock(key, ttl=0.5, wait=3):
        pass
    assert waits.call_count <= 1 + (time.monotonic() - began)


def test_waiter_leaves_a_node_that_hangs(ring: Ring, waits: Mock) -> None:
    node, client = ring.start(), ring.client()
    client.put("a", "holder", ttl=3600)
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(take, client, "a", wait=3600)
        wait_until(lambda: waits.called)
        node.pause()
        try:
            wait_until(lambda: client._ring.waits == 0)
        finally:
            node.resume()
            ring.client().delete("a")
        waiter.result()


def test_waiter_pauses_after_an_answer_without_a_ticket(
    client: Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    no_ticket = AsyncMock(side_effect=ConditionNotMetError("another client has used the ticket"))
    monkeypatch.setattr("thrifty._core.lease.put_in_turn", no_ticket)
    client.put(key, "holder", ttl=3600)
    with pytest.raises(ConditionNotMetError, match="is not free"):
        take(client, key, wait=1)
    assert no_ticket.call_count <= 1 + 1 / POLL_INTERVAL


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
