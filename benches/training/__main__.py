"""The load from which packaging/tune.sh takes its profile: gRPC, HTTP and Redis, on disk and in memory.

Its keys, values, pipelines and mix of commands differ from those of the benchmarks, so that their figures also hold for
other loads. The compiler optimises code that never runs here for size. So a node also joins, scrubs and is backed up.
"""

import argparse
import asyncio
import os
import random
import signal
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from socket import create_connection

from cluster.servers import BenchmarkError, Ring, command

SECONDS = 8
"""The time for the clients of Redis and HTTP on each ring."""

TIMEOUT = 30
"""Seconds that a reply may take. The programs that count are slow."""

KEYS = 30_000

PIPELINES = (1, 3, 10, 24, 40, 100)
"""The length of the pipelines of each client of Redis."""

COMMANDS = {
    "GET user:{key}": 400,
    "SET user:{key} {value}": 300,
    "SET session:{key} {value} EX 600": 40,
    "GET session:{key}": 40,
    "DEL session:{key}": 10,
    "INCR visits:{few}": 20,
    "SET lock:{key} held NX PX 500": 10,
    "HSET cart:{key} item{few} {few}": 20,
    "HGETALL cart:{key}": 10,
    "ZADD scores:{few} {key} player{few}": 5,
    "MGET user:{key} session:{key}": 5,
    "MULTI; INCR rate:{few}; EXPIRE rate:{few} 5; EXEC": 5,
    "EVAL return(redis.call('INCR',KEYS[1])) 1 calls:{few}": 2,
}
"""Commands of Redis with their weights."""

REQUESTS = {
    "GET /v1/kv/page/{few}/{few}": 50,
    "PUT /v1/kv/page/{few}/{few}": 30,
    "DELETE /v1/kv/page/{few}/{few}": 5,
    "GET /v1/kv/page/{few}/{few}?wait=10ms": 2,
    "GET /v1/kv?prefix=page/{few}/&values=true": 2,
    "GET /v1/kv?prefix=page/{few}/&order=ascending": 1,
}
"""Requests of HTTP with their weights."""

LOADS = (
    "mix --preload --read-ratio 0.7 --zipf 0.6 --callers 100 --value-bytes 240",
    "mix --unary --callers 20 --value-bytes 40",
    "mix --callers 2 --value-bytes 6000",
    "replace --callers 30",
    "batch --items 20 --callers 4",
    "transfer --preload --callers 10",
)
"""Arguments of `storebench`."""


def choose(templates: dict[str, int]) -> str:
    (template,) = random.choices(list(templates), list(templates.values()))
    value = random.randbytes(random.choice((5, 20, 70, 200))).hex()
    return template.format(key=random.randrange(KEYS), few=random.randrange(200), value=value)


def encoded(commands: list[str]) -> bytes:
    each = (it.split() for several in commands for it in several.split(";"))
    return "".join(f"*{len(words)}\r\n" + "".join(f"${len(it)}\r\n{it}\r\n" for it in words) for words in each).encode()


def repeat(send: Callable[[], None]) -> None:
    end = time.monotonic() + SECONDS
    while time.monotonic() < end:
        send()


def redis_client(port: int, length: int) -> None:
    # Making a pipeline takes Python longer than serving it takes a node.
    pipelines = [encoded([*(choose(COMMANDS) for _ in range(length)), "PING"]) for _ in range(500)]

    def send() -> None:
        connection.sendall(random.choice(pipelines))
        replies = b"\n"
        while not replies.endswith(b"+PONG\r\n"):
            replies += (more := connection.recv(1 << 16))
            if not more or b"\n-" in replies:
                raise BenchmarkError(f"a command of Redis has failed: {replies[replies.find(b'-') :][:200]!r}")

    with create_connection(("127.0.0.1", port), TIMEOUT) as connection:
        repeat(send)


def http_client(port: int) -> None:
    def send() -> None:
        method, path = choose(REQUESTS).split()
        connection.request(method, path, b"text " * random.randrange(100) if method == "PUT" else None)
        response = connection.getresponse()
        body = response.read()
        if response.status not in (200, 204, 304, 404):
            raise BenchmarkError(f"{method} {path} has failed: {body!r}")

    with closing(HTTPConnection("127.0.0.1", port, TIMEOUT)) as connection:
        repeat(send)


async def train(ring: Ring, size: int) -> None:
    await ring.start(size)
    ports = [it.port for it in ring.members]
    peer = ("--peer", f"127.0.0.1:{ports[0]}")
    for _ in range(2):
        clients = (asyncio.to_thread(redis_client, ports[at % size], length) for at, length in enumerate(PIPELINES))
        await asyncio.gather(*clients)
        # After this, reads find their keys in tables.
        if "--memory" not in ring.storage:
            await command(ring.programs / "storectl", *peer, "scrub")
    await asyncio.gather(*(asyncio.to_thread(http_client, port) for port in ports))
    for load in LOADS:
        await command(ring.programs / "storebench", *load.split(), *peer, "--keys", "7000", "--seconds", "1")
    await command(ring.programs / "storectl", *peer, "backup", ring.work / "backup")
    await ring.add()
    await ring.settled()
    # A node writes its profile when it exits.
    for node in ring.members:
        node.signal(signal.SIGTERM)
    for node in ring.members:
        await node.ended()


def main() -> None:
    parser = argparse.ArgumentParser(prog="training", description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with the programs")
    parser.add_argument("--profiles", type=Path, required=True, help="the folder for their profiles")
    options = parser.parse_args()
    os.environ["LLVM_PROFILE_FILE"] = str(options.profiles.resolve() / "%m.profraw")
    for size, storage in ((3, ["--data-dir", "data"]), (1, ["--memory"])):
        with tempfile.TemporaryDirectory() as work, closing(Ring(Path(work), options.programs.resolve(), [])) as ring:
            ring.storage = storage
            asyncio.run(train(ring, size))


if __name__ == "__main__":
    main()
