"""A resolver that is slower than the requests."""

import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from rings import TIMEOUT, Ring, wait_until

from thrifty import Client, NoNodeError
from thrifty._core import thread
from thrifty._core.clock import monotonic
from thrifty._core.rpc import names
from thrifty._core.rpc.status import RpcError


class Resolver:
    """Each lookup ends only when the test allows it."""

    def __init__(self, name: str, node: str) -> None:
        self.host, port = node.split(":")
        self.address = f"{name}:{port}"
        self.lookups = 0
        self.answers = threading.Semaphore(0)

    def getaddrinfo(self, host: str, port: int, **_: int) -> list[tuple[Any, ...]]:
        self.lookups += 1
        self.answers.acquire()
        if not self.host:
            raise socket.gaierror("no such name")
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (self.host, port))]

    def resolve(self) -> str:
        return str(thread.run(names.resolve(self.address))[0][1][0])


@pytest.fixture
def resolver(shared: Ring, key: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    resolver = Resolver(f"{key}.test", shared.peers[0])
    monkeypatch.setattr(socket, "getaddrinfo", resolver.getaddrinfo)
    yield resolver
    resolver.answers.release(100)


def test_lookup_outlives_its_attempts_and_serves_the_next_one(resolver: Resolver, key: str) -> None:
    for _ in range(2):
        with Client(resolver.address, timeout=0.1) as client, pytest.raises(NoNodeError):
            client.get(key)
    assert wait_until(lambda: resolver.lookups) == 1
    resolver.answers.release()
    wait_until(lambda: resolver.address in names._results)
    with Client(resolver.address, timeout=TIMEOUT) as client:
        assert client.get(key) is None


def test_quick_lookup_replaces_the_last_result(resolver: Resolver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(names, "FRESH_WAIT", TIMEOUT)
    resolver.answers.release(3)
    for resolver.host in "127.0.0.2", "127.0.0.3":
        assert resolver.resolve() == resolver.host
    resolver.host = ""
    with pytest.raises(RpcError, match="no such name"):
        resolver.resolve()


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_result_expires_unless_its_node_answers(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch, is_confirmed: bool
) -> None:
    resolver.answers.release()
    old, now = resolver.resolve(), monotonic()
    monkeypatch.setattr(names, "monotonic", lambda: now + names.MAX_AGE)
    if is_confirmed:
        names.confirm(resolver.address)
    resolver.host = "127.0.0.2"
    with ThreadPoolExecutor() as pool:
        resolving = pool.submit(resolver.resolve)
        if not is_confirmed:
            wait_until(lambda: resolver.address not in names._results)
            resolver.answers.release()
        assert resolving.result() == (old if is_confirmed else resolver.host)
