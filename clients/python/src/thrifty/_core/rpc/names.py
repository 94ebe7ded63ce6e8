"""Resolves host names for all clients of this process.

A resolver can take longer than any request, for example while its first name server is dead. So a lookup runs to its
end, all attempts to connect share it, and its result serves the next ones.

Each lookup has a thread. asyncio's own resolver would refuse to work in `atexit`, and delay the exit.
"""

import asyncio
import socket
from concurrent.futures import Future
from contextlib import suppress
from typing import Any, TypeAlias

from ..clock import monotonic
from ..loop import Loop, running_loop
from .status import RpcError, StatusCode

# How long an attempt waits for a new lookup if it has an earlier result.
FRESH_WAIT = 0.1
# How long a result may serve after its lookup, or after its node's last answer to a ping.
MAX_AGE = 60.0

# A family of sockets, and an address in its form.
Target: TypeAlias = tuple[int, tuple[Any, ...]]

# The lookups in progress, by address. A forked child has a new loop, and doesn't wait for the threads of its parent.
_lookups: dict[tuple[Loop, str], asyncio.Future[list[Target] | str]] = {}
# The last result for each address, and when it expires.
_results: dict[str, tuple[list[Target], float]] = {}


async def resolve(address: str) -> list[Target]:
    """Raises `RpcError`. Without an earlier result, it waits as long as the resolver takes."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    for family in socket.AF_INET, socket.AF_INET6:
        with suppress(OSError):
            socket.inet_pton(family, host)
            return [(family, (host, int(port)))]
    for expired in [each for each, (_, until) in _results.items() if until <= monotonic()]:
        del _results[expired]
    last = _results.get(address)
    lookup = _lookups.get((running_loop(), address)) or _start_lookup(address, host, int(port))
    await asyncio.wait([lookup], timeout=FRESH_WAIT if last else None)
    targets = last[0] if last and not lookup.done() else lookup.result()
    if isinstance(targets, str):
        raise RpcError(StatusCode.UNAVAILABLE, f"the host name can't be resolved: {targets}")
    return targets


def confirm(address: str) -> None:
    """A node still answers at this address. So a further connection, as for a lock, need not wait for the resolver."""
    if last := _results.get(address):
        _results[address] = last[0], monotonic() + MAX_AGE


def _start_lookup(address: str, host: str, port: int) -> asyncio.Future[list[Target] | str]:
    loop = running_loop()
    found: Future[list[Target] | str] = Future()

    def look_up() -> None:
        try:
            found.set_result([(it[0], it[4]) for it in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)])
        except Exception as error:
            found.set_result(str(error))

    def ended(_: object) -> None:
        del _lookups[loop, address]
        if isinstance(targets := found.result(), str):
            _results.pop(address, None)
        else:
            _results[address] = targets, monotonic() + MAX_AGE

    lookup = _lookups[loop, address] = asyncio.wrap_future(found)
    lookup.add_done_callback(ended)
    try:
        loop.start_thread("thrifty-dns", look_up)
    except RuntimeError:  # The interpreter exits, or the system allows no more threads.
        look_up()
    return lookup
