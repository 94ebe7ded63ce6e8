"""Loads in the protocol of Redis. Both stores get the same commands."""

import asyncio
import math
import random
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from typing import Self

from cluster.clients import LOOPBACK, TIMEOUT, Redis, RequestError
from cluster.servers import Ring

from ..inputs import Keys
from ..measure import WARM_UP, Load, Request, Result, Turn, closed_loop, expect

CLIENTS = 64

FILL_DEPTH = 100
"""The commands in a pipeline that stores keys. With large values, that stays below the limits of a connection."""

Command = Sequence[str]


class Connection:
    """A connection for pipelines and subscriptions."""

    def __init__(self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.client = Redis(port)
        self.reader = reader
        self.writer = writer

    @classmethod
    async def open(cls, port: int) -> Self:
        return cls(port, *await asyncio.open_connection(LOOPBACK, port))

    async def send(self, commands: Sequence[Command]) -> list[bytes | RequestError]:
        self.writer.write(b"".join(Redis.encode(*words) for words in commands))
        return await self.receive(len(commands))

    async def receive(self, count: int) -> list[bytes | RequestError]:
        """Reads so many replies or messages, and then raises the first error among them."""
        async with asyncio.timeout(TIMEOUT):
            replies = [await self.client.read_reply(self.reader) for _ in range(count)]
        for reply in replies:
            if isinstance(reply, RequestError):
                raise reply
        return replies

    def close(self) -> None:
        self.writer.close()


async def send_all(turn: Turn, commands: Sequence[Command]) -> None:
    with closing(await Connection.open(turn.port)) as connection:
        for first in range(0, len(commands), FILL_DEPTH):
            await connection.send(commands[first : first + FILL_DEPTH])


def stored(keys: Keys) -> list[Command]:
    return [("SET", key, keys.value) for key in keys.names()]


@dataclass(frozen=True)
class Benchmark(Load):
    """redis-benchmark repeats one command. It stops at the first error, so the load then fails as a whole."""

    words: Command
    numbers: int = 1
    """A random number below this one replaces each `__rand_int__`."""
    before: Sequence[Command] = ()
    counters: Sequence[str] = ()
    """Each command adds 1 to these keys. That is checked after each run."""
    clients: int = CLIENTS
    is_spread: bool = False
    """Whether each node of thrifty gets a third of the clients and of the commands. Redis has only one master."""

    @property
    def needs(self) -> tuple[str, ...]:
        return ("redis-benchmark",)

    async def run(self, turn: Turn) -> Result:
        await send_all(turn, self.before)
        # redis-benchmark takes no time limit. Growing runs warm the store up, and find the number of commands.
        count = 2 * self.clients
        while (seconds := await self.checked_run(turn, count)) < WARM_UP * turn.seconds / 2:
            count *= 4
        count = max(self.clients, math.ceil(count / seconds * turn.seconds))
        return Result(count / await self.checked_run(turn, count))

    async def checked_run(self, turn: Turn, count: int) -> float:
        """Sends so many commands. Returns the seconds until the last reply."""
        ports = self.ports(turn)
        shares = zip(ports, divide(self.clients, len(ports)), divide(count, len(ports)), strict=True)
        before = await self.read_counters(turn)
        # Even after an error, all processes end before the next load begins.
        runs = [asyncio.create_task(self.send(turn, *share)) for share in shares]
        await asyncio.wait(runs)
        seconds = max(await asyncio.gather(*runs))
        for key, old, new in zip(self.counters, before, await self.read_counters(turn), strict=True):
            expect(f"the growth of {key}", new - old, count)
        return seconds

    def ports(self, turn: Turn) -> list[int]:
        if not self.is_spread:
            return [turn.port]
        if isinstance(turn.cluster, Ring):
            return [node.port for node in turn.cluster.members]
        return [turn.port] * len(turn.cluster.members)

    async def send(self, turn: Turn, port: int, clients: int, count: int) -> float:
        options = f"--csv -h {LOOPBACK} -p {port} -c {clients} -n {count} -r {self.numbers}"
        output = await turn.generate("redis-benchmark", *options.split(), *self.words)
        # The columns are the command, without escapes, the rate, and six latencies.
        rate = float(output.split(",")[-7].strip('"'))
        # It measures whole milliseconds, so the rate of a short run may be infinite.
        return max(count / rate, 0.001)

    async def read_counters(self, turn: Turn) -> list[int]:
        with Redis(turn.port) as client:
            return [await client.count(key) for key in self.counters]


def divide(total: int, parts: int) -> Iterable[int]:
    return ((total + part) // parts for part in range(parts))


@dataclass(frozen=True)
class Multi(Load):
    """Each caller sets several random keys in a `MULTI`."""

    keys: Keys
    size: int
    callers: int

    async def run(self, turn: Turn) -> Result:
        with ExitStack() as stack:
            connections = [stack.enter_context(closing(await Connection.open(turn.port))) for _ in range(self.callers)]
            return await closed_loop([partial(self.send, connection) for connection in connections], turn.seconds)

    async def send(self, connection: Connection) -> None:
        writes = [("SET", key, self.keys.value) for key in self.keys.some(self.size)]
        replies = await connection.send([("MULTI",), *writes, ("EXEC",)])
        expect("the number of results", replies[-1], str(self.size).encode())


@dataclass(frozen=True)
class Publish(Load):
    """Each publisher has a channel, and waits until all its subscribers have the message. These are at all members."""

    message: str
    publishers: int
    subscribers: int
    """Of each channel."""

    async def run(self, turn: Turn) -> Result:
        with ExitStack() as stack:
            callers = [await self.connect(turn, stack, number) for number in range(self.publishers)]
            return await closed_loop(callers, turn.seconds)

    async def connect(self, turn: Turn, stack: ExitStack, number: int) -> Request:
        channel = f"chat/room/{random.getrandbits(48):x}"
        members = turn.cluster.members
        ports = [members[(number + more) % len(members)].port for more in range(self.subscribers)]
        publisher = stack.enter_context(closing(await Connection.open(turn.port)))
        subscribers = [stack.enter_context(closing(await Connection.open(port))) for port in ports]
        for subscriber in subscribers:
            await subscriber.send([("SUBSCRIBE", channel)])

        async def publish() -> None:
            await publisher.send([("PUBLISH", channel, self.message)])
            for subscriber in subscribers:
                await subscriber.receive(1)

        return publish
