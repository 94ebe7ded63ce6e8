"""Groups while nodes and worker processes fail."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from pathlib import Path
from textwrap import dedent
from typing import Any, TypeAlias

import pytest
from proxy import Proxy
from rings import TIMEOUT, Ring, value, wait_until

from thrifty import Client, InvalidError, NoNodeError, OutcomeUnknownError, UnavailableError
from thrifty._core import calls
from thrifty._core.clock import now_ms
from thrifty._core.group.worker import Send
from thrifty._core.group.working import Working, _Call
from thrifty._requests import DEFAULT_LEASE

Start: TypeAlias = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(shared: Ring) -> Iterator[Start]:
    """Starts a program that finds the shared ring, and takes SIGINT even if this process ignores it."""
    processes: list[subprocess.Popen[str]] = []

    def start(program: str, *arguments: str) -> subprocess.Popen[str]:
        program = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)\n" + dedent(program)
        environment = {**os.environ, "THRIFTY_PEER": shared.peers[0]}
        command = [sys.executable, "-u", "-c", program, *arguments]
        processes.append(subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True))
        return processes[-1]

    yield start
    for process in processes:
        with process:
            process.kill()


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout
    line = process.stdout.readline()
    assert line, "the program has ended"
    return line.strip()


def test_five_workers_of_the_readme_agree(start: Start, client: Client) -> None:
    readme = (Path(__file__).parents[1] / "README.md").read_text()
    program = re.findall(r"## Groups\n.*?```python\n(.*?)```", readme, re.DOTALL)[0]
    assert len(program.splitlines()) <= 15
    program = program.replace("Client()", f"Client(timeout={TIMEOUT})")
    workers = {f"w{number}": start(program, f"w{number}") for number in range(1, 6)}
    router = client.router("billing")
    wait_until(lambda: len(router.workers()) == 5)

    def is_right(name: str) -> bool:
        line, owner = line_of(workers[name]), router.owner("ann")
        if owner and owner.name == name:
            return line == f"{name} bills ann with token {owner.token}"
        return owner is not None and line == f"{name} sends ann to {owner.address}"

    for name in workers:
        wait_until(partial(is_right, name))
    first = wait_until(lambda: router.owner("ann"))
    workers[first.name].send_signal(signal.SIGINT)
    assert workers[first.name].wait(TIMEOUT) == 0
    second = wait_until(lambda: owner if (owner := router.owner("ann")) and owner.name != first.name else None)
    wait_until(lambda: is_right(second.name))


LEADER = f"""
    import sys, thrifty
    client = thrifty.Client(timeout={TIMEOUT})
    with client.election(sys.argv[1], name="a", lease=4) as group, group.hold("any") as shard:
        print(shard.token)
        shard.revoked()
        try:
            shard.put("state", "late")
        except thrifty.LockLostError:
            print("refused", shard.is_held)
"""


def test_worker_of_the_same_name_waits_for_a_killed_one(start: Start, shared: Ring, key: str) -> None:
    killed = start(LEADER, key)
    token = int(line_of(killed))
    killed.kill()
    client = shared.client()
    client.get("connected")
    client._ring.timeout = 3  # Less than the wait.
    with client.election(key, name="a") as group:
        assert group.shards[0].token > token


def test_paused_worker_loses_its_shard(start: Start, client: Client, key: str) -> None:
    paused = start(LEADER, key)
    token = int(line_of(paused))
    paused.send_signal(signal.SIGSTOP)
    with client.election(key, name="b") as group:
        assert wait_until(lambda: group.shards)[0].token > token
        paused.send_signal(signal.SIGCONT)
        assert line_of(paused) == "refused False"
        assert paused.wait(TIMEOUT) == 0
    assert value(client, f"{key}/0/state") is None


# Python 3.10 always cancels all tasks at Ctrl-C. Later versions do if the program has its own handler.
@pytest.mark.parametrize("handler", ["signal.default_int_handler", "lambda *_: sys.exit()"])
def test_ctrl_c_lets_run_clean_up(start: Start, client: Client, key: str, handler: str) -> None:
    program = f"""
        import asyncio, sys, thrifty

        async def run(shard):
            try:
                asyncio.get_running_loop().call_later(0.05, print, "running")
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.2)
                await shard.put("state", "saved")

        async def main():
            async with thrifty.AsyncClient(timeout={TIMEOUT}) as client:
                async with client.election("{key}", name="a", lease=3600, run=run):
                    await asyncio.Event().wait()

        signal.signal(signal.SIGINT, {handler})
        asyncio.run(main())
    """
    worker = start(program)
    line_of(worker)
    worker.send_signal(signal.SIGINT)
    worker.wait(TIMEOUT)
    assert (value(client, f"{key}/0/state"), client.leader(key)) == (b"saved", None)


@pytest.mark.parametrize("failure", ["kill", "pause"])
def test_no_shard_is_lost_when_a_node_fails(three: Ring, failure: str) -> None:
    client = three.client()
    client.get("connected")
    client._ring.timeout = 10  # A request waits for a node that hangs for half of this.
    with client.group("jobs", name="a", shards=4) as group:
        shards, router, first = group.shards, client.router("jobs"), three.owners("jobs")[0]
        assert len(router.workers()) == 1
        assert group._working._call
        assert group._working._call._connection.address == first.address
        getattr(first, failure)()
        failed_at = now_ms()
        wait_until(lambda: group._working._until > failed_at + DEFAULT_LEASE * 1000)
        assert group.shards == shards
        with pytest.raises(InvalidError, match="has 4 shards"):  # Another node has answered.
            client.leader("jobs")
        assert (owner := router.owner("any"))
        assert owner.token == shards[owner.shard].token
        with client.group("jobs", name="b"):
            wait_until(lambda: len(router.workers()) == 2)


def test_worker_stops_during_an_outage_and_goes_on_after_it(
    ring: Ring, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    node, client = ring.start(data=tmp_path / "data"), ring.client()
    with client.election("jobs", name="a", lease=3) as group:
        (shard,) = group.shards
        owner = client.router("jobs").owner("any")
        node.kill()
        assert shard.revoked(TIMEOUT)
        assert (shard.is_held, client.router("jobs").owner("any")) == (False, owner)
        node = ring.start(listen=node.address, data=tmp_path / "data")
        assert caplog.text.count("no node renews") == 1
        (second,) = wait_until(lambda: group.shards)
        assert second.token > shard.token
        wait_until(lambda: (owner := client.router("jobs").owner("any")) and owner.token >= second.token)
        node.kill()  # So the block ends with the lease.
    assert not second.is_held


def test_write_whose_answer_is_lost_takes_effect_once(ring: Ring, silent: str) -> None:
    node = ring.start("--advertise", silent)
    with closing(Proxy(ring.host, node.address)) as proxy, ThreadPoolExecutor() as pool:
        direct = ring.client()
        with ring.client(proxy.address).election("jobs", name="a", lease=600) as group:
            (shard,) = group.shards
            proxy.drop_answers_after = b"unanswered"
            writing = pool.submit(shard.put, "state", "unanswered")
            first = wait_until(lambda: direct.get(shard.key("state")))
            direct.put(shard.key("state"), "newer")
            proxy.cut()
            assert writing.result(TIMEOUT / 2).version == first.version
    assert value(direct, "jobs/0/state") == b"newer"


def test_write_is_repeated_with_its_number(client: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = [UnavailableError("no quorum"), OutcomeUnknownError("no answer")]
    sequences = []

    async def failing(ring: Any, request: Any) -> Any:
        sequences.append(request.message.transact.conditions[0].number.sequence)
        if errors:
            raise errors.pop()
        return await calls.call(ring, request)

    with client.election(key, name="a") as group:
        monkeypatch.setattr("thrifty._core.group.writes.call", failing)
        group.shards[0].put("state", "saved")
    assert sequences == [1, 1, 1]
    assert value(client, f"{key}/0/state") == b"saved"


IDLE_WORKERS = {
    "threads": """
        with thrifty.Client(sys.argv[1], timeout=5).election("jobs", name="a", lease=2):
            print("joined")
            time.sleep(3600)
    """,
    "asyncio": """
        async def main():
            async with thrifty.AsyncClient(sys.argv[1], timeout=5).election("jobs", name="a", lease=2):
                print("joined")
                await asyncio.Event().wait()
        asyncio.run(main())
    """,
}


@pytest.mark.parametrize("api", IDLE_WORKERS)
def test_worker_ends_when_another_ring_has_replaced_its_own(start: Start, ring: Ring, api: str) -> None:
    node = ring.start()
    prelude = "import asyncio, sys, time, thrifty; sys.excepthook = lambda _, error, __: print(error)"
    worker = start(prelude + dedent(IDLE_WORKERS[api]), node.address)
    assert line_of(worker) == "joined"
    node.kill()
    ring.start(listen=node.address)
    assert worker.wait(TIMEOUT) == 1
    assert re.search("has ended: .*another ring", line_of(worker))


def test_warnings_have_the_reason_of_a_node(three: Ring, caplog: pytest.LogCaptureFixture) -> None:
    def explained() -> list[str]:
        return sorted(text[:10] for text in caplog.messages if 'can\'t read or write the group "jobs"' in text)

    client = three.client()
    with client.election("jobs", name="a", lease=3):
        client.router("jobs").workers()
        client._ring.timeout = 1  # So the first warnings come before the node knows why.
        for node in three.owners("jobs")[:2]:
            node.kill()
        wait_until(lambda: explained() == ["no node re", "the router"])


def test_error_keeps_the_reason_of_a_node(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    errors = iter([UnavailableError("db1: no quorum; nothing was done")])

    async def fail(*_: object) -> None:
        raise next(errors, UnavailableError("db2 does not answer"))

    client.get("connected")
    client._ring.timeout = 2
    monkeypatch.setattr(Working, "_call_node", fail)
    with pytest.raises(UnavailableError, match=r"db1: no quorum"), client.group("jobs", name="a"):
        pass


def test_join_outlasts_the_timeout_and_two_silent_nodes(three: Ring, monkeypatch: pytest.MonkeyPatch) -> None:
    send, calls = _Call.send, list[_Call]()

    def send_unless_silent(call: _Call, renewal: Send) -> None:
        if call not in calls:
            calls.append(call)
        if calls.index(call) >= 2:
            send(call, renewal)

    client = three.client()
    client.get("connected")
    client._ring.timeout = 2
    monkeypatch.setattr(_Call, "send", send_unless_silent)
    with client.election("late", name="a") as group:
        assert wait_until(lambda: group.shards)


def test_unavailable_ring_is_reported_after_the_timeout(ring: Ring, silent: str) -> None:
    client = ring.client(silent, timeout=0.2)
    with pytest.raises(NoNodeError), client.group("jobs", name="a"):
        pass
    with pytest.raises(UnavailableError):
        client.router("jobs").owner("any")
    with pytest.raises(NoNodeError):
        client.leader("jobs")
