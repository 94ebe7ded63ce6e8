"""Transactions, and writes under a lock."""

import asyncio
import random
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest
from proxy import Proxy
from rings import TIMEOUT, Ring, value, wait_until

from thrifty import (
    AsyncClient,
    AsyncTransaction,
    Client,
    ConditionNotMetError,
    Found,
    InvalidError,
    LockLostError,
    OutcomeUnknownError,
    RefusedError,
    Transaction,
    UnavailableError,
    Value,
)

ACCOUNTS = [f"account/{n}" for n in range(10)]


def number(found: Found | Value | None) -> int:
    return int(found.text) if found else 0


def total(values: Iterable[Found | Value | None]) -> int:
    return sum(map(number, values))


@pytest.mark.parametrize("kills", [False, True])
def test_transfers_keep_the_sum(three: Ring, kills: bool) -> None:
    client, stop = three.client(), threading.Event()
    transfers: list[None] = []

    def transfer(tx: Transaction) -> None:
        for account, change in zip(random.sample(ACCOUNTS, 2), (-7, 7), strict=True):
            tx.put(account, str(number(tx.get(account)) + change))

    def work() -> None:
        while not stop.is_set():
            with suppress(*([OutcomeUnknownError, UnavailableError] if kills else [])):
                transfers.append(client.transact(transfer, timeout=TIMEOUT))
                assert total(client.get_many(ACCOUNTS)) == 0

    with ThreadPoolExecutor(8) as pool:
        workers = [pool.submit(work) for _ in range(8)]
        try:
            wait_until(lambda: len(transfers) >= 100 or any(worker.done() for worker in workers))
            if kills:
                three.owners(ACCOUNTS[0])[0].kill()
            enough = len(transfers) + 100
            wait_until(lambda: len(transfers) >= enough or any(worker.done() for worker in workers))
        finally:
            stop.set()
    for worker in workers:
        worker.result()
    assert total(map(client.get, ACCOUNTS)) == 0


def test_tasks_lose_no_update(shared: Ring, key: str) -> None:
    async def count(tx: AsyncTransaction) -> int:
        a, b = await asyncio.gather(tx.get(key + "a"), tx.get(key + "b"))
        assert number(a) == number(b)
        tx.put(key + "a", str(number(a) + 1))
        tx.increment(key + "b")
        return number(a)

    async def main() -> None:
        async with AsyncClient(shared.peers, timeout=TIMEOUT) as client:
            seen = await asyncio.gather(*(client.transact(count, timeout=TIMEOUT) for _ in range(30)))
            assert sorted(seen) == list(range(30))
            async with client.lock(key, ttl=3600, text="tasks") as lock:
                holder = await client.lock_holder(key)
                assert holder
                await lock.put(key + "a", holder.text)
                await lock.delete(key + "b")
            assert [found and found.text for found in await client.get_many([key + "a", key + "b"])] == ["tasks", None]

    asyncio.run(main())


def test_threads_of_one_client_run_only_once_more_after_a_conflict(client: Client, key: str) -> None:
    callers = 16
    all_have_read = threading.Barrier(callers, timeout=TIMEOUT)
    seen = []

    def count(tx: Transaction) -> None:
        seen.append(old := number(tx.get(key)))
        if not old:
            all_have_read.wait()
        tx.put(key, str(old + 1))

    with ThreadPoolExecutor(callers) as pool:
        list(pool.map(lambda _: client.transact(count, timeout=TIMEOUT), range(callers)))
    assert seen == [0] * callers + list(range(1, callers))


@pytest.mark.parametrize("end", ["commits", "raises", "is cancelled", "hangs"])
def test_new_task_queues_behind_a_function_that_runs_again(shared: Ring, key: str, end: str) -> None:
    async def main(client: AsyncClient) -> None:
        runs_again, has_read = asyncio.Event(), asyncio.Event()
        seen = []

        async def old(tx: AsyncTransaction) -> None:
            tx.put(key, str(number(found := await tx.get(key)) + 10))
            if not found:
                await client.put(key, "1")
                return
            runs_again.set()
            await has_read.wait()
            if end == "raises":
                raise LookupError
            if end == "is cancelled":
                first.cancel()
            if end != "commits":
                await asyncio.Future()

        async def new(tx: AsyncTransaction) -> None:
            seen.append(number(await tx.get(key)))
            tx.put(key, "0")
            has_read.set()

        first = asyncio.create_task(client.transact(old, timeout=TIMEOUT))
        await runs_again.wait()
        await asyncio.wait_for(client.transact(new, timeout=2 if end == "hangs" else TIMEOUT), TIMEOUT / 2)
        # A slow first run may have used up the short timeout, and then it commits without a wait.
        assert seen == [1, 11 if end == "commits" else 1] or (end, seen) == ("hangs", [1])
        first.cancel()
        await asyncio.gather(first, return_exceptions=True)
        seen.clear()
        await client.transact(new)
        assert seen == [0]
        await client.close()

    asyncio.run(main(AsyncClient(shared.peers, timeout=TIMEOUT)))


def test_nested_call_does_not_queue_behind_its_caller(client: Client, key: str) -> None:
    seen = []

    def inner(tx: Transaction) -> None:
        seen.append(number(tx.get(key)))
        tx.put(key + "copy", "")

    def outer(tx: Transaction) -> None:
        if tx.get(key):
            client.transact(inner)
        else:
            client.put(key, "1")
        tx.put(key, "2")

    client.transact(outer, timeout=TIMEOUT)
    assert seen == [1]


def test_get_many_keeps_the_order_of_the_keys(client: Client, key: str) -> None:
    client.put(key, "apple", ttl=3600, content_type="text/plain")
    assert client.get_many([key, key + "missing", key]) == [client.get(key), None, client.get(key)]
    assert client.get_many([]) == []
    with pytest.raises(InvalidError, match="must be a list"):
        client.get_many(key)


def test_reads_see_the_writes_of_their_handle(client: Client, key: str) -> None:
    keys = put, deleted, counter, new, touched = [key + name for name in "abcde"]
    for name in deleted, counter, touched:
        client.put(name, "40", ttl=3600, content_type="text/plain")

    def write(tx: Transaction) -> list[Value | None]:
        tx.put(put, "1", ttl=3600)
        tx.increment(put)
        tx.delete(deleted)
        tx.increment(counter, 2)
        tx.increment(new, -1)
        tx.touch(touched, None)
        assert client.get(put) is None
        return tx.get_many(keys)

    for values in client.transact(write), client.get_many(keys):
        assert [one and (one.text, one.content_type, bool(one.expires_at)) for one in values] == [
            ("2", "", True),
            None,
            ("42", "text/plain", True),
            ("-1", "", False),
            ("40", "text/plain", False),
        ]


def test_function_runs_again_after_a_conflict(client: Client, key: str) -> None:
    seen = []

    def copy(tx: Transaction) -> int:
        seen.append(number(tx.get(key)))
        if len(seen) < 3:
            client.increment(key)
        tx.put(f"{key}/{number(tx.get(key))}", "")
        return seen[-1]

    assert client.transact(copy, timeout=TIMEOUT) == 2
    assert seen == [0, 1, 2]
    assert [found.key.decode() for found in client.scan(key + "/")] == [key + "/2"]


@pytest.mark.parametrize("raises", [False, True])
def test_reads_from_different_moments_never_reach_the_caller(client: Client, key: str, raises: bool) -> None:
    def write(tx: Transaction) -> None:
        tx.put(key + "a", "1")
        tx.put(key + "b", "1")

    def read(tx: Transaction) -> tuple[int, int]:
        a = number(tx.get(key + "a"))
        if not a:
            client.transact(write)
        b = number(tx.get(key + "b"))
        assert a == b or not raises
        return a, b

    assert client.transact(read, timeout=TIMEOUT) == (1, 1)


def test_function_that_raises_writes_nothing(client: Client, key: str) -> None:
    handles = []

    def fail(tx: Transaction) -> None:
        handles.append(tx)
        tx.put(key, str(total([tx.get(key), tx.get(key + "other")])))
        raise LookupError

    with pytest.raises(LookupError):
        client.transact(fail)
    assert (len(handles), client.get(key)) == (1, None)
    with pytest.raises(InvalidError, match="is over"):
        handles[0].put(key, "late")


def test_conflicts_end_at_the_timeout_and_name_their_key(client: Client, key: str) -> None:
    def spoil(tx: Transaction) -> None:
        tx.get_many([key + "calm", key])
        client.increment(key)
        tx.put(key + "calm", "")

    with pytest.raises(ConditionNotMetError, match=f"conflicts for 0.2 s.*{key}") as failed:
        client.transact(spoil, timeout=0.2)
    found, calm = client.get_many([key, key + "calm"])
    assert found
    assert (failed.value.key, failed.value.version, calm) == (found.key, found.version, None)


def test_failed_operation_undoes_all_and_is_no_conflict(client: Client, key: str) -> None:
    def touch(tx: Transaction) -> None:
        tx.get(key)
        tx.put(key + "other", "")
        tx.touch(key, 60)

    def increment(tx: Transaction) -> None:
        tx.put(key + "other", "apple")
        tx.increment(key + "other")

    with pytest.raises(ConditionNotMetError, match=f"^the key b'{key}' has no value"):
        client.transact(touch)
    with pytest.raises(RefusedError):
        client.transact(increment)
    assert client.get(key + "other") is None


def test_async_function_is_refused_by_the_client_for_threads(client: Client) -> None:
    async def nothing(tx: Transaction) -> None:
        pass

    with pytest.raises(InvalidError, match="AsyncClient"):
        _ = client.transact(nothing)


def test_large_transactions_do_not_break_the_pipeline(client: Client, key: str) -> None:
    def fill(count: int, size: int = 1_030_000) -> None:
        def write(tx: Transaction) -> None:
            for n in range(count):
                tx.put(f"{key}{n}", bytes(size))

        client.transact(write)

    with ThreadPoolExecutor() as pool:
        list(pool.map(fill, [1, 4, 1, 4]))
    assert [found and len(found.value) for found in client.get_many(f"{key}{n}" for n in range(4))] == [1_030_000] * 4
    with pytest.raises(InvalidError, match="split it"):
        fill(4, 1 << 20)


def test_transaction_whose_answer_is_lost_is_not_repeated(ring: Ring, silent: str) -> None:
    node = ring.start("--advertise", silent)
    with closing(Proxy(ring.host, node.address)) as proxy, ThreadPoolExecutor() as pool:
        client, direct = ring.client(proxy.address), ring.client()
        proxy.drop_answers_after = b"counter"
        sent = pool.submit(client.transact, lambda tx: tx.increment("counter"))
        wait_until(lambda: direct.get("counter"))
        proxy.cut()
        assert isinstance(sent.exception(), OutcomeUnknownError)
        assert value(client, "counter") == b"1"


def test_lock_carries_a_text(client: Client, key: str) -> None:
    for text, form in ("", ""), ("née à 9", " née à 9"):
        with client.lock(key, ttl=3600, text=text):
            found, holder = client.get(key), client.lock_holder(key)
            assert found
            assert holder
            assert re.fullmatch("[0-9a-f]{32}" + form, found.text)
            assert (holder.text, holder.expires_at) == (text, found.expires_at)
        assert client.lock_holder(key) is None
    client.put(key, "for good")
    with pytest.raises(RefusedError, match="no lock"):
        client.lock_holder(key)


def test_holder_writes_after_a_renewal_but_not_after_the_release(client: Client, key: str) -> None:
    with client.lock(key, ttl=9, text="me") as lock:
        wait_until(lambda: (found := client.get(key)) and found.version.hlc > lock.token)
        written = lock.put(key + "data", "apple")
        client.put(key + "data", "pie", if_version=written.version)
    with pytest.raises(LockLostError, match="block has ended"):
        lock.delete(key + "data")
    assert value(client, key + "data") == b"pie"


def test_ring_refuses_a_holder_that_does_not_know_of_its_loss(client: Client, key: str) -> None:
    block = client.lock(key, ttl=3600)
    lock, runs = block.__enter__(), []

    def write(tx: Transaction) -> None:
        runs.append(tx.get(key + "data"))
        tx.require_lock(lock)
        tx.put(key + "data", "old")
        client.put(key, "successor", ttl=3600)

    with pytest.raises(LockLostError, match="nothing was done"):
        client.transact(write)
    assert (runs, client.get(key + "data"), lock.is_held, lock.lost()) == ([None], None, False, True)
    with pytest.raises(LockLostError):
        block.__exit__(None, None, None)
    assert value(client, key) == b"successor"


HOLDER = """
import os, signal, sys, thrifty
peer, key = sys.argv[1:]
with thrifty.Client(peer, timeout=60).lock(key, ttl=3) as lock:
    print(flush=True)
    os.kill(os.getpid(), signal.SIGSTOP)
    lock.put(key + "data", "old")
"""


def test_paused_holder_does_not_overwrite_its_successor(shared: Ring, client: Client, key: str) -> None:
    command = [sys.executable, "-c", HOLDER, shared.peers[0], key]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as paused:
        try:
            assert paused.stdout
            paused.stdout.readline()
            with client.lock(key, ttl=3600, wait=TIMEOUT) as lock:
                lock.put(key + "data", "new")
                paused.send_signal(signal.SIGCONT)
                assert "LockLostError" in paused.communicate(timeout=TIMEOUT)[1]
        finally:
            paused.kill()
    assert value(client, key + "data") == b"new"
