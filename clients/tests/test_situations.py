"""The situations that every client has to get right. Each client has a `program`, with a function for its part."""

import json
import re
import signal
import socket
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path
from subprocess import PIPE

import pytest
from proxy import Proxy
from rings import PROGRAMS, TIMEOUT, storectl, value, wait_until

HERE = Path(__file__).parent
COMMANDS = {
    "python": [sys.executable, HERE / "program.py"],
    "node": ["node", HERE / "program.cjs"],
    "rust": [PROGRAMS / "examples/situations"],
}
SHARDS = 256

# The Rust client has no `close` and makes no JSON. It follows the clock of its runtime, which simulations rely on.
except_rust = pytest.mark.parametrize("start", ["python", "node"], indirect=True)


@pytest.fixture(params=COMMANDS)
def start(request, spawn):
    def start(part, peer, wrapper=()):
        return spawn(*wrapper, *COMMANDS[request.param], part, env={"THRIFTY_PEER": peer}, stdin=PIPE, stdout=PIPE)

    return start


def finish(program):
    output, _ = program.communicate(timeout=2 * TIMEOUT)
    assert program.returncode == 0
    return output.strip()


def test_worker_saves_all_shards_although_together_they_take_longer_than_a_handover(start, ring):
    finish(start("save", ring.start().address))
    assert len(list(ring.client().scan("g/"))) == SHARDS


def test_work_that_fails_on_all_shards_is_summed_up_in_the_log(start, ring, capfd):
    finish(start("fail", ring.start().address))
    log = capfd.readouterr().err
    omitted = [int(count) for count in re.findall(r"has failed (\d+) more times", log)]
    logged = log.count("has failed") - len(omitted)
    assert "the database is down" in log
    assert logged <= 5
    assert logged + sum(omitted) >= 2 * SHARDS


def test_leader_that_resigns_in_its_own_run_saves_its_state_and_hands_over(start, ring):
    program = start("resign", ring.start().address)
    assert program.stdout.readline() == "leading\n"
    with ring.client().election("g", name="b") as group:
        assert wait_until(lambda: group.shards)[0].get("state").text == "saved"
    finish(program)


def test_collection_above_one_mebibyte_is_never_an_empty_value_and_ends_no_watch(start, ring):
    node = ring.start()
    ring.client().put("small", "apple")
    with socket.create_connection(node.address.split(":"), TIMEOUT) as redis, redis.makefile("rb") as replies:
        for field in range(40):
            redis.sendall(f"HSET hosts {field} {'x' * 30_000}\r\n".encode())
            assert replies.readline() == b":1\r\n"
    lines = set(finish(start("read", node.address)).splitlines())
    assert lines - {"scanned small apple"} == {"refused", "large hosts", "put small apple", "synced"}


@pytest.mark.parametrize("hanging", [0, 1])
def test_client_gets_past_an_address_of_a_name_that_hangs(start, ring, tmp_path, hanging):
    if subprocess.run(["unshare", "--mount", "true"]).returncode:
        pytest.skip("NOT TESTED: host names, which need a mount namespace")
    hosts = [ring.host, ring.host.rpartition(".")[0] + ".255"]  # The resolver decides which comes first.
    (tmp_path / "hosts").write_text("".join(f"{host} ring.test\n" for host in hosts))
    with_hosts = ["unshare", "--mount", "sh", "-c", 'mount --bind hosts /etc/hosts && exec "$@"', "sh"]
    with socket.create_server((hosts[hanging], 0)) as silent:
        port = silent.getsockname()[1]
        ring.start(listen=f"{hosts[1 - hanging]}:{port}")
        assert finish(start("transact", f"ring.test:{port}", with_hosts)) == "done"


def test_first_transaction_after_a_suspension_is_not_sent_into_a_forgotten_connection(start, ring):
    with socket.create_server((ring.host, 0)) as free:
        node = f"{ring.host}:{free.getsockname()[1]}"
        nat = Proxy(ring.host, node)
    with closing(nat):
        ring.start(f"--advertise={nat.address}", listen=node)
        program = start("transact", nat.address)
        assert program.stdout.readline() == "done\n"
        program.send_signal(signal.SIGSTOP)
        nat.forget()
        time.sleep(2)  # The length of the suspension. Clients trust a connection for a second.
        print(file=program.stdin, flush=True)
        program.send_signal(signal.SIGCONT)
        assert finish(program) == "done"
        assert value(ring.client(), "count") == b"2"


class Callers:
    """The callers of one program, each of which holds the lock until it is broken."""

    def __init__(self, start, node):
        self.program, self.peer = start("lock", node.address), f"--peer={node.address}"

    def add(self, name, holders=1, wait_ms=3_600_000):
        print(name, holders, wait_ms, file=self.program.stdin, flush=True)

    def says(self, *lines):
        assert [self.program.stdout.readline().strip() for _ in lines] == list(lines)

    def says_in_any_order(self, *lines):
        assert sorted(self.program.stdout.readline().strip() for _ in lines) == sorted(lines)

    def waiters(self):
        """Their number for each lock that is held."""
        locks = map(json.loads, storectl(self.peer, "locks", "--json").stdout.splitlines())
        return {lock["key"]: lock["waiters"] for lock in locks}

    def has_waiters(self, key, count):
        wait_until(lambda: self.waiters().get(key) == count)

    def places_have_waiters(self, count):
        wait_until(lambda: sum(each or 0 for key, each in self.waiters().items() if key != "lock#queue") == count)

    def unlock(self, key):
        storectl(self.peer, "unlock", key)


def test_waiters_outlast_an_outage_and_get_a_broken_lock_in_order_when_its_holder_has_stopped(start, ring, tmp_path):
    node = ring.start(data=tmp_path / "data")
    callers = Callers(start, node)
    for count, name in enumerate("abcd"):
        callers.add(name)
        callers.has_waiters("lock", count)
    callers.says("a holds")
    node.kill()
    time.sleep(1)  # The length of the outage.
    ring.start(listen=node.address, data=tmp_path / "data")
    callers.has_waiters("lock", 3)
    for first, second in ("ab", "bc", "cd"):
        callers.unlock("lock")
        callers.says(f"{first} stops", f"{second} holds")
    callers.unlock("lock")
    assert finish(callers.program) == "d stops"
    assert ring.client().get("lock") is None


def test_semaphore_gives_the_lock_that_is_free_to_its_first_waiter(start, ring):
    callers = Callers(start, ring.start())
    for name, waits_at in (("a", ("lock", 0)), ("b", ("lock#2", 0)), ("c", ("lock#2", 1)), ("d", ("lock#queue", 1))):
        callers.add(name, holders=2)
        callers.has_waiters(*waits_at)
    callers.says("a holds", "b holds")
    callers.places_have_waiters(3)
    for key, first, second in (("lock#2", "b", "c"), ("lock", "a", "d")):
        callers.unlock(key)
        callers.says(f"{first} stops", f"{second} holds")
    for key, name in (("lock#2", "c"), ("lock", "d")):
        callers.unlock(key)
        callers.says(f"{name} stops")
    finish(callers.program)
    assert list(ring.client().scan("lock")) == []


def hold_for_ever(client, *keys):
    for key in keys:
        client.put(key, "1" * 32, ttl=3600, content_type="application/vnd.thrifty.lock")


def test_burst_gets_a_free_semaphore_however_short_its_wait(start, ring):
    callers = Callers(start, ring.start())
    for number in range(12):
        callers.add(number, holders=15, wait_ms=10)
    callers.says_in_any_order(*(f"{number} holds" for number in range(12)))
    assert len(callers.waiters()) == 12


def test_caller_takes_a_free_place_before_it_gives_up_although_others_wait(start, ring):
    callers = Callers(start, ring.start())
    hold_for_ever(ring.client(), "lock", "lock#queue")
    callers.add("a", holders=2, wait_ms=1)
    callers.says("a holds")


def test_semaphore_admits_several_waiters_without_its_first_one(start, ring):
    callers, client, places = Callers(start, ring.start()), ring.client(), ["lock", "lock#2", "lock#3"]
    hold_for_ever(client, *places, "lock#queue")
    for count, name in enumerate("abc", 1):
        callers.add(name, holders=3)
        callers.places_have_waiters(count)
    for place in places:
        client.delete(place)
    callers.says_in_any_order("a holds", "b holds", "c holds")
    callers.has_waiters("lock#queue", 0)


def test_first_waiter_of_a_burst_gets_the_next_free_place(start, ring):
    callers, client = Callers(start, ring.start()), ring.client()
    hold_for_ever(client, "lock", "lock#2")
    for name in "abcdefgh":
        callers.add(name, holders=2)
    callers.places_have_waiters(9)  # The first waiter counts at both places.
    first = client.lock_holder("lock#queue").text
    client.delete("lock#2")
    callers.says(f"{first} holds")


def test_waiters_of_a_semaphore_keep_their_order_beside_a_holder_that_never_ends(start, ring):
    callers, client, names = Callers(start, ring.start()), ring.client(), "abcde"
    hold_for_ever(client, "lock")
    callers.add("a", holders=2)
    callers.says("a holds")
    for count, name in enumerate(names[1:], 1):
        callers.add(name, holders=2)
        callers.places_have_waiters(count + 1)  # The first waiter counts at both places.
    for at, name in enumerate(names[1:], 1):
        wait_until(lambda first=name: getattr(client.lock_holder("lock#queue"), "text", None) == first)
        callers.places_have_waiters(len(names) - at + 1)
        callers.unlock("lock#2")
        callers.says(f"{names[at - 1]} stops", f"{name} holds")


@except_rust
def test_writes_that_were_sent_get_their_answers_when_the_client_is_closed(start, ring, tmp_path):
    confirmed = finish(start("close", ring.start(data=tmp_path / "data").address))
    assert ring.client().get("count").text == confirmed


@except_rust
def test_lock_is_renewed_while_a_test_has_frozen_the_clocks(start, ring):
    program, client = start("freeze", ring.start().address), ring.client()
    assert program.stdout.readline() == "locked\n"
    first = client.lock_holder("lock")
    wait_until(lambda: client.lock_holder("lock").expires_at > first.expires_at)
    assert (finish(program), client.lock_holder("lock")) == ("2", None)


@except_rust
def test_leader_can_be_sent_as_json(start, ring):
    node = ring.start()
    with ring.client().election("g", name="b", labels={"zone": "z"}) as group:
        token = wait_until(lambda: group.shards)[0].token
        leader = json.loads(finish(start("describe", node.address)))
    assert (leader["name"], leader["labels"], int(leader["token"])) == ("b", {"zone": "z"}, token)
