"""Requests to a healthy ring."""

import asyncio
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc
import pytest
from rings import TIMEOUT, Ring, storectl, value, wait_until

from thrifty import (
    AsyncClient,
    Client,
    ConditionNotMetError,
    Delete,
    ExhaustedError,
    Found,
    Get,
    InvalidError,
    Order,
    Put,
    RefusedError,
    ValueLostError,
    Written,
)
from thrifty.store.v1 import store_pb2, store_pb2_grpc


def test_get_returns_what_was_put(client: Client, key: str) -> None:
    written = client.put(key, "äpple", content_type="text/plain", consistency="all")
    found = client.get(key, consistency="one")
    assert found == Found(key.encode(), "äpple".encode(), written.version, "text/plain", None)
    assert found.text == "äpple"
    client.put(key, b"")
    assert value(client, key) == b""
    assert client.delete(key).version > written.version
    assert client.get(key) is None


def test_write_needs_its_condition(client: Client, key: str) -> None:
    with pytest.raises(ConditionNotMetError) as missing:
        client.put(key, "0", if_exists=True)
    assert missing.value.version is None
    first = client.put(key, "1", if_absent=True).version
    second = client.put(key, "2", if_version=str(first)).version
    with pytest.raises(ConditionNotMetError) as taken:
        client.put(key, "3", if_absent=True)
    assert taken.value.version == second
    with pytest.raises(ConditionNotMetError):
        client.delete(key, if_version=first)
    with pytest.raises(ConditionNotMetError):
        client.touch(key, 1, if_version=first)
    assert value(client, key) == b"2"


@pytest.mark.parametrize("hour", [3600, timedelta(hours=1)])
def test_ttl_counts_in_seconds(client: Client, key: str, hour: int | timedelta) -> None:
    before_ms = time.time_ns() // 1_000_000
    client.put(key, "a", ttl=hour)
    # A time to live starts at an upper bound of the time, in whole milliseconds. So this is rounded up.
    after_ms = -(-time.time_ns() // 1_000_000)
    [found] = client.scan(key)
    assert found.expires_at
    assert before_ms <= round(found.expires_at.timestamp() * 1000) - 3_600_000 <= after_ms
    client.touch(key, None)
    assert next(client.scan(key)).expires_at is None


def test_threads_count_exactly(client: Client, key: str) -> None:
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(client.increment, [key] * 100)) == list(range(1, 101))
    assert client.increment(key, -101) == -1


def test_increment_of_text_is_refused(client: Client, key: str) -> None:
    client.put(key, "apple")
    with pytest.raises(RefusedError):
        client.increment(key)


def test_lost_value_has_its_own_error(ring: Ring, tmp_path: Path) -> None:
    ring.start(data=tmp_path / "data")
    client = ring.client()
    client.put("cold", b"precious" * 256)
    with (tmp_path / "data/engine/journal/00000001").open("r+b") as journal:
        journal.seek(journal.read().index(b"precious"))
        journal.write(b"x")
    # The node has the good value in memory until it has written the commit.
    with pytest.raises(ValueLostError, match="cold"):
        wait_until(lambda: value(client, "cold") != b"precious" * 256)
    with pytest.raises(ValueLostError, match="cold"):
        client.increment("cold")


def test_batch_keeps_the_order_of_a_key(client: Client, key: str) -> None:
    results = client.batch([Put(key, "a"), Put(key, "b", if_absent=True), Get(key), Delete(key), Get(key)])
    assert list(map(type, results)) == [Written, ConditionNotMetError, Found, Written, type(None)]


def test_batch_may_exceed_the_memory_of_a_connection(client: Client, key: str) -> None:
    keys, largest = [f"{key}{n}" for n in range(40)], bytes(1 << 20)
    assert all(isinstance(result, Written) for result in client.batch(Put(key, largest) for key in keys))
    assert all(isinstance(found, Found) and found.value == largest for found in client.batch(map(Get, keys)))


def test_batch_waits_at_the_limit_of_requests(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("thrifty._core.calls.MAX_CALLS", 1)
    assert client.batch([Get(key + "a"), Get(key + "b")]) == [None, None]
    monkeypatch.setattr("thrifty._core.calls.MAX_CALLS", 0)
    with pytest.raises(ExhaustedError, match="not sent"):
        client.put(key, "a")


def test_scan_lists_each_key_once(client: Client, key: str) -> None:
    keys = [f"{key}{n:04}".encode() for n in range(1500)]
    client.batch(Put(key, "a") for key in keys)
    assert sorted(found.key for found in client.scan(key)) == keys
    assert [found.value for found in client.scan(key, keys_only=True, limit=1200)] == [b""] * 1200


def test_scan_lists_a_range_in_order_and_by_folder(client: Client, key: str) -> None:
    client.batch(Put(key + name, "v") for name in ["a", "b/1", "b/2", "c", "d"])

    def names(order: Order, limit: int | None = None) -> list[str]:
        return [found.key.decode().removeprefix(key) for found in client.scan(key, order=order, limit=limit)]

    assert names(Order(backwards=True), 2) == ["d", "c"]
    assert names(Order(first=key + "b", last=key + "c", after=key + "b/1")) == ["b/2", "c"]
    folded = client.scan(key, order=Order(delimiter="/"), limit=2)
    assert [(found.is_folder, found.value) for found in folded] == [(False, b"v"), (True, b"")]


def test_watch_reports_values_and_then_changes(client: Client, key: str) -> None:
    client.put(key, "a")
    with client.watch(prefix=key) as watch:
        reset, put, synced = next(watch), next(watch), next(watch)
        assert put.type == "put"
        assert put.found.text == "a"
        assert (reset.type, put.found, synced.type) == ("reset", client.get(key), "synced")
        client.touch(key, 0.001)
        assert next(event for event in watch if event.type == "delete").expired
    assert list(watch) == []
    assert next(client.watch(prefix=key, marker=synced.marker)).type == "delete"


def test_closing_ends_the_watch_of_another_thread(client: Client, key: str) -> None:
    first, second = client.watch(key), client.watch(key)
    assert next(first).type == next(second).type == "reset"
    with ThreadPoolExecutor() as pool:
        ended, failed = pool.submit(lambda: list(first)), pool.submit(lambda: list(second))
        first.close()
        ended.result()
        client.close()
        with pytest.raises(InvalidError, match="closed"):
            failed.result()


def test_lock_excludes_other_clients_and_storectl(shared: Ring, client: Client, key: str) -> None:
    command = ["--peer", shared.peers[0], "lock", "--no-wait", key, "--", "printenv", "THRIFTY_LOCK_TOKEN"]
    with client.lock(key, ttl=3600) as lock:
        assert not lock.lost(0)
        assert storectl(*command, check=False).returncode == 4
        with pytest.raises(ConditionNotMetError), client.lock(key, wait=0):
            pass
    assert not lock.is_held
    assert int(storectl(*command).stdout) > lock.token


def test_lock_has_one_holder_at_a_time(client: Client, key: str) -> None:
    def hold(_: int) -> None:
        with client.lock(key, ttl=3600):
            client.put(key + "inside", "", if_absent=True)
            client.delete(key + "inside")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(hold, range(8)))


def test_lasting_value_is_no_lock(client: Client, key: str) -> None:
    client.put(key, "a")
    with pytest.raises(RefusedError, match="never expires"), client.lock(key):
        pass


def test_async_client_has_all_requests(shared: Ring, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client:
            await client.put(key, "10", if_absent=True)
            assert max(await asyncio.gather(*(client.increment(key) for _ in range(50)))) == 60
            await client.touch(key, 3600)
            assert [found async for found in client.scan(key)] == await client.batch([Get(key)])
            await client.delete(key)
            async with client.lock(key, ttl=3600) as lock:
                assert not await lock.lost(0)
            assert await client.get(key) is None

    asyncio.run(main())


def test_cancelled_wait_loses_no_event(shared: Ring, key: str) -> None:
    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client, client.watch(key) as watch:
            assert [(await anext(watch)).type for _ in range(2)] == ["reset", "synced"]
            with pytest.raises(asyncio.TimeoutError):
                await asyncio.wait_for(anext(watch), 0.01)
            await client.put(key, "a")
            assert (await anext(watch)).type == "put"

    asyncio.run(main())


def test_cancelled_task_gives_its_lock_back(shared: Ring, key: str) -> None:
    async def hold(client: AsyncClient) -> None:
        async with client.lock(key, ttl=3600) as lock:
            await lock.lost()

    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client:
            for step in range(1, 20):
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(hold(client), step / 2000)
                assert await client.get(key) is None

    asyncio.run(main())


def test_generated_modules_work_alone(shared: Ring, client: Client, key: str) -> None:
    with grpc.insecure_channel(shared.peers[0], [("grpc.enable_http_proxy", 0)]) as channel:
        store_pb2_grpc.StoreServiceStub(channel).Put(
            store_pb2.PutRequest(key=key.encode(), value=b"a"), timeout=TIMEOUT
        )
    assert value(client, key) == b"a"


@pytest.mark.parametrize(
    ("cause", "call"),
    [
        ("a key must have 1", lambda client: client.get("")),
        ("UTF-8", lambda client: client.get("\ud800")),
        ("consistency", lambda client: client.get("a", consistency="most")),
        ("not int", lambda client: client.put("a", 5)),
        ("1,048,577", lambda client: client.put("a", bytes(2**20 + 1))),
        ("not 0", lambda client: client.put("a", "", ttl=0)),
        ("not nan", lambda client: client.put("a", "", ttl=math.nan)),
        ("not True", lambda client: client.put("a", "", ttl=True)),
        ("seconds", lambda client: client.put("a", "", ttl="30m")),
        ("not None", lambda client: client.put("a", "", if_version=None)),
        ("bool", lambda client: client.put("a", "", if_absent="no")),
        ("one condition", lambda client: client.put("a", "", if_absent=True, if_exists=True)),
        ("QUORUM", lambda client: client.put("a", "", if_absent=True, consistency="one")),
        ("an int", lambda client: client.increment("a", 1.5)),
        ("limit", lambda client: client.scan(limit=0)),
        ("not tuple", lambda client: client.batch([("a", "b")])),
        ("either", lambda client: client.watch("a", prefix="a")),
        ("marker", lambda client: next(client.watch("a", marker="?"))),
        ("ttl of a lock", lambda client: client.lock("a", ttl=0.1).__enter__()),
        ("no address", lambda _: Client("http://db:9900")),
        ("no address", lambda _: Client("9900")),
        ("at least one", lambda _: Client([])),
        ("seconds", lambda _: Client(timeout=2000)),
        ("ca.crt", lambda _: Client(tls="missing")),
    ],
)
def test_bad_input_is_refused_with_its_cause(client: Client, cause: str, call: Callable[[Any], object]) -> None:
    with pytest.raises(InvalidError, match=cause):
        call(client)
