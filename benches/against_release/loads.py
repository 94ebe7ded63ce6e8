"""Short loads of one honest client. Each sends the same requests to any build."""

import asyncio
import json
import random
import resource
import signal
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from cluster.clients import TIMEOUT, VALUE, Http, Native, Redis, RequestError
from cluster.servers import BenchmarkError, Ring, command, cpu_seconds, environment, storebench

LARGE = "x" * 500_000

LIMITER = "return(redis.call('INCR',KEYS[1]))"

UNKNOWN_SCRIPT = "5" * 40

APPLICATION = (*["GET key/{}"] * 6, f"SET key/{{}} {VALUE}", f"SET page/{{}} {VALUE}", "INCR hits/{}", "DEL page/{}")
"""The commands of a cache, with some of each stage that a pipeline waits for."""

SIMILAR = 0.8
"""The part of the earlier speed that counts as the same."""

RARE_PAUSE = 0.3
"""Seconds between two rare requests. A node has ended its idle threads by then."""

IDLE = 4
"""Seconds for which waiters are measured. Their clients do something every two seconds."""


@dataclass
class Turn:
    """One run of a load on a ring."""

    ring: Ring
    python: Path
    """An interpreter that has the Python client of the ring's build."""
    cpu_seconds: float = 0
    seconds: float = 0
    refused: list[str] = field(default_factory=list)

    @contextmanager
    def noting_refusals(self) -> Iterator[None]:
        try:
            yield
        except (RequestError, BenchmarkError) as error:
            self.refused.append(str(error))

    @contextmanager
    def measured(self) -> Iterator[None]:
        """Adds the time that passes, the CPU time of the nodes, and that of the tools which end meanwhile."""

        def used() -> float:
            tools = resource.getrusage(resource.RUSAGE_CHILDREN)
            return tools.ru_utime + tools.ru_stime + sum(node.cpu_seconds() for node in self.ring.members)

        before = used()
        began = time.monotonic()
        with self.noting_refusals():
            yield
        self.seconds += time.monotonic() - began
        self.cpu_seconds += used() - before

    @property
    def address(self) -> tuple[int, str]:
        return self.ring.members[0].port, self.ring.members[0].host

    def tool(self, name: str, words: str) -> list[str]:
        port, host = self.address
        return [str(self.ring.programs / name), *words.split(), f"--peer={host}:{port}"]


Step = Callable[[Turn], Awaitable[None]]


def numbered(count: int, *templates: str) -> Iterator[bytes]:
    """These commands of Redis for each number, which replaces `{}`."""
    return (Redis.encode(*it.format(number).split()) for number in range(count) for it in templates)


def redis(count: int, *templates: str, depth: int, reads_late: bool = False, expects: tuple[str, ...] = ()) -> Step:
    """Sends pipelines of `depth` commands. Unless it `reads_late`, it reads replies while it sends.

    An error is no refusal if the client `expects` its code.
    """

    async def send(turn: Turn) -> None:
        client, commands = Redis(*turn.address), list(numbered(count, *templates))
        reader, writer = await asyncio.open_connection(client.host, client.port)
        with closing(writer), turn.measured():
            try:
                for first in range(0, len(commands), depth):
                    pipeline = commands[first : first + depth]
                    async with asyncio.timeout(TIMEOUT):
                        writer.write(b"".join(pipeline))
                        if reads_late:
                            writer.transport.pause_reading()  # type: ignore[attr-defined]
                            await writer.drain()
                            writer.transport.resume_reading()  # type: ignore[attr-defined]
                        replies = [await client.read_reply(reader) for _ in pipeline]
                    errors = [str(reply) for reply in replies if isinstance(reply, RequestError)]
                    turn.refused += [error for error in errors if not error.startswith(expects)]
            except (OSError, EOFError) as error:
                raise RequestError(f"no reply: {type(error).__name__}") from error

    return send


def multiplexed(count: int, *templates: str, callers: int) -> Step:
    """Callers share a connection, as in ioredis. Each sends a command of its own when it has the reply to its last."""

    async def send(turn: Turn) -> None:
        client = Redis(*turn.address)
        choose = random.Random(0)
        commands = [
            Redis.encode(*choose.choice(templates).format(choose.randrange(count)).split()) for _ in range(count)
        ]
        reader, writer = await asyncio.open_connection(client.host, client.port)
        with closing(writer), turn.measured():
            try:
                for opening in commands[:callers]:
                    writer.write(opening)
                for first in range(0, count, callers):
                    async with asyncio.timeout(TIMEOUT):
                        for number in range(first, min(first + callers, count)):
                            reply = await client.read_reply(reader)
                            if isinstance(reply, RequestError):
                                turn.refused.append(str(reply))
                            if number + callers < count:
                                writer.write(commands[number + callers])
            except (OSError, EOFError) as error:
                raise RequestError(f"no reply: {type(error).__name__}") from error

    return send


def subscribed(subscribe: str, topics: int, cause: str, *, messages: int, depth: int) -> Step:
    """One connection has many topics. Another one sends the commands that `cause` a message, `depth` at a time.

    In both templates, the number of a topic replaces `{}`.
    """

    async def send(turn: Turn) -> None:
        client = Redis(*turn.address)
        commands = [Redis.encode(*cause.format(number % topics).split()) for number in range(messages)]
        subscriber_reader, subscriber = await asyncio.open_connection(client.host, client.port)
        sender_reader, sender = await asyncio.open_connection(client.host, client.port)

        async def read(reader: asyncio.StreamReader, count: int) -> None:
            try:
                async with asyncio.timeout(TIMEOUT):
                    for _ in range(count):
                        if isinstance(reply := await client.read_reply(reader), RequestError):
                            raise reply
            except (OSError, EOFError) as error:
                raise RequestError(f"no reply or message: {type(error).__name__}") from error

        with closing(subscriber), closing(sender), turn.noting_refusals():
            name, topic = subscribe.split()
            subscriber.write(Redis.encode(name, *(topic.format(number) for number in range(topics))))
            await read(subscriber_reader, topics)
            with turn.measured():
                for first in range(0, messages, depth):
                    pipeline = commands[first : first + depth]
                    sender.write(b"".join(pipeline))
                    await read(sender_reader, len(pipeline))
                    await read(subscriber_reader, len(pipeline))

    return send


def rare(*words: str) -> Step:
    async def send(turn: Turn) -> None:
        with Redis(*turn.address) as client:
            for _ in range(8):
                await asyncio.sleep(RARE_PAUSE)
                with turn.measured():
                    await client.call(*words)

    return send


def rust(words: str) -> Step:
    async def send(turn: Turn) -> None:
        with turn.measured():
            await storebench(*turn.tool("storebench", f"{words} --warmup=0"))

    return send


def storectl(words: str) -> Step:
    async def send(turn: Turn) -> None:
        with turn.measured():
            await command(*turn.tool("storectl", words))

    return send


async def bulk_import(turn: Turn) -> None:
    file = turn.ring.work / "keys.jsonl"
    file.write_text("".join(json.dumps({"key": f"key/{it}", "value": VALUE}) + "\n" for it in range(50_000)))
    with turn.measured():
        await command(*turn.tool("storectl", "import"), file)


async def http(turn: Turn) -> None:
    with Native(*turn.address) as client, turn.measured():
        for number in range(300):
            await client.put(f"page/{number}")
            await client.get_text(f"/v1/kv/page/{number}")


async def watch(turn: Turn) -> None:
    """Each write waits until the watch has reported the last one."""
    words = turn.tool("storectl", "watch --prefix job/ --keys-only")
    with Redis(*turn.address) as client, turn.measured():
        await client.put("job/0")
        watcher = await asyncio.create_subprocess_exec(*words, stdout=asyncio.subprocess.PIPE)
        assert watcher.stdout
        try:
            for number in range(200):
                async with asyncio.timeout(TIMEOUT):
                    if not await watcher.stdout.readline():
                        raise RequestError("the watch has ended")
                await client.put("job/0", str(number))
        except TimeoutError as error:
            raise RequestError("the watch has missed a write") from error
        finally:
            if watcher.returncode is None:
                watcher.terminate()
            await watcher.wait()


async def idle_waiters(turn: Turn) -> None:
    """A thousand callers of one Python client wait for a lock, and nothing happens. The client's CPU time counts."""
    port, host = turn.address
    words = [str(turn.python), "-I", str(Path(__file__).with_name("waiters.py")), f"{host}:{port}", "1000"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment()) as waiters:
        assert waiters.stdout
        if not await asyncio.to_thread(waiters.stdout.readline):
            raise BenchmarkError(f"the waiters of {turn.python} have not started")
        before = cpu_seconds(waiters)
        with turn.measured():
            await asyncio.sleep(IDLE)
        turn.cpu_seconds += cpu_seconds(waiters) - before
        stopped, _ = await asyncio.to_thread(waiters.communicate)
        turn.refused += stopped.decode().splitlines()


async def mixed_sizes(turn: Turn) -> None:
    """An application that mostly reads small values gets a batch of larger ones."""
    batch = {"items": [{"get": {"key": f"page/{it}"}} for it in range(30)]}
    with Http(*turn.address) as client, turn.measured():
        for number in range(10):
            await client.get_text(f"/v1/kv/flag/{number}")
        results = (await client.post("/v1/batch", batch))["results"]
        turn.refused += [json.dumps(it) for it in results if it["status"] != 200]


async def restart(turn: Turn) -> None:
    node = turn.ring.members[0]
    node.signal(signal.SIGKILL)
    await node.ended()
    with turn.measured():
        await node.start()
        await turn.ring.settled()
    await redis(2000, "GET key/{}", depth=100)(turn)


@dataclass(frozen=True)
class Load:
    run: Step
    before: tuple[Step, ...] = ()
    """These fill the ring once."""
    nodes: int = 3
    round_trip_ms: float = 0
    """Between two nodes."""
    least_speed: float = SIMILAR
    """The part of the earlier build's speed that it must keep."""
    is_timed: bool = False
    """Whether that also holds for the time that passes. A wait costs no CPU time."""


def filled(count: int, prefix: str, value: str) -> Step:
    """Few commands are under way, so that no build refuses one."""
    return redis(count, f"SET {prefix}/{{}} {value}", depth=min(100, 2_000_000 // len(value)))


on_small_values = partial(Load, before=(filled(20_000, "key", VALUE),))
on_large_values = partial(Load, before=(filled(120, "page", LARGE),))
timed = partial(Load, is_timed=True)

LOADS = {
    "no-pipeline": Load(redis(300, f"SET key/{{}} {VALUE}", "GET key/{}", depth=1)),
    "deep-sets": Load(redis(30_000, f"SET key/{{}} {VALUE}", depth=5000)),
    "deep-gets": on_small_values(redis(20_000, "GET key/{}", "GET absent/{}", depth=5000)),
    "plain-sets": timed(redis(10_000, f"SET key/{{}} {VALUE}", depth=1000)),
    "few-sets": timed(redis(4000, f"SET key/{{}} {VALUE}", depth=16)),
    "set-and-expire": timed(redis(10_000, f"SET key/{{}} {VALUE}", "EXPIRE key/{} 600", depth=2000)),
    "delete-and-hset": timed(redis(10_000, "DEL cart/{}", "HSET cart/{} apples 3", depth=2000)),
    "store-and-index": timed(redis(2000, "HSET cart/{} apples 3", "SADD carts {}", depth=2000), least_speed=2 / 3),
    "multiplexed": timed(multiplexed(8000, *APPLICATION, callers=64), least_speed=2 / 3),
    "multiplexed-cache": timed(multiplexed(8000, *APPLICATION[:8], callers=64), least_speed=2 / 3),
    "large-sets": Load(redis(60, f"SET page/{{}} {LARGE}", depth=20)),
    "large-gets": on_large_values(redis(120, "GET page/{}", depth=120)),
    "reads-late": Load(redis(10_000, f"SET key/{{}} {VALUE * 10}", "GET key/{}", depth=20_000, reads_late=True)),
    "one-counter": Load(redis(20_000, "INCR hits", depth=500)),
    "hashes": Load(redis(3000, "HSET cart/{} apples 3", "HGETALL cart/{}", depth=100)),
    "scripts": Load(redis(2000, f"EVAL {LIMITER} 1 user/{{}}", depth=50)),
    "scripts-and-counters": Load(redis(300, f"EVAL {LIMITER} 1 user/{{}}", "INCR hits", "HINCRBY by a 1", depth=900)),
    "unknown-scripts": timed(
        redis(4000, f"EVALSHA {UNKNOWN_SCRIPT} 1 user/{{}} {VALUE * 10}", depth=4000, expects=("NOSCRIPT",))
    ),
    "multi": Load(redis(300, "MULTI", "INCR from/{}", "INCR to/{}", "EXEC", depth=40)),
    "rare-command": Load(rare("INCR", "hits"), nodes=1),
    "rare-script": Load(rare("EVAL", LIMITER, "1", "hits"), nodes=1),
    "http": Load(http),
    "rust-mix": Load(rust("mix --keys=5000 --requests=30000"), (rust("put --keys=5000 --preload --requests=1"),)),
    "rust-transfers": Load(rust("transfer --keys=2000 --preload --callers=8 --requests=500")),
    "small-scan": on_small_values(storectl("export")),
    "large-scan": on_large_values(storectl("export")),
    "watch": Load(watch),
    "many-patterns": Load(
        subscribed("PSUBSCRIBE *:shop:{}:orders:*", 1000, "PUBLISH eu:shop:{}:orders:paid 1", messages=3000, depth=100)
    ),
    "many-notifications": Load(
        subscribed("SUBSCRIBE __keyspace@0__:flag/{}", 2000, "SET flag/{} 1", messages=500, depth=1)
    ),
    "idle-waiters": Load(idle_waiters),
    "import": Load(bulk_import),
    "distant": Load(mixed_sizes, (filled(30, "page", "x" * 20_000), filled(10, "flag", VALUE)), round_trip_ms=150),
    "restart": on_small_values(restart),
}
