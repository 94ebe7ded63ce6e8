"""Measures what a ring's size costs, idle and for each put, and what distance costs a small ring: `just sizing`.

All nodes run on this machine, on disk, with default settings. It needs Linux, and ends only processes that it started.
"""

import argparse
import asyncio
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from cluster.servers import cpu_seconds, storebench

HOST = "127.0.0.1"
FIRST_PORT = 21000
GIVE_UP_AFTER = 300.0

SETTLE = 70.0
"""Seconds after the last join until a ring counts as idle. A new node scrubs its disk after a minute."""

IDLE_FOR = 60.0
"""Long enough for one round of repair."""

CALLERS_PER_NODE = 256

LOADED_ROUNDS = 5


class Node:
    def __init__(self, programs: Path, work: Path, number: int, more: list[str]) -> None:
        self.port, self.log = FIRST_PORT + number, work / f"{number}.log"
        place = ["--peer", f"{HOST}:{FIRST_PORT}"] if number else ["--bootstrap"]
        words = [str(programs / "storeserver"), "--port", str(self.port), "--data-dir", str(work / str(number))]
        with self.log.open("w") as log:
            self.process = subprocess.Popen([*words, *place, *more], stdout=log, stderr=log, env={})

    def says(self, text: str) -> bool:
        return text in self.log.read_text()

    def is_member(self) -> bool:
        return self.says("started ring") or self.says("joined ring")

    def memory_mib(self) -> int:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) >> 10


@contextmanager
def ring(programs: Path) -> Iterator[Callable[[list[str]], Node]]:
    """Yields a function that starts the next node with these options."""
    nodes: list[Node] = []
    with tempfile.TemporaryDirectory() as work:

        def start(more: list[str]) -> Node:
            nodes.append(Node(programs, Path(work), len(nodes), more))
            return nodes[-1]

        try:
            yield start
        finally:
            for node in nodes:
                node.process.kill()
                node.process.wait()


async def until_all(nodes: list[Node], holds: Callable[[Node], bool]) -> float:
    """Returns the seconds that it took."""
    began = time.monotonic()
    async with asyncio.timeout(GIVE_UP_AFTER):
        for node in nodes:
            while not holds(node):
                await asyncio.sleep(0.05)
    return time.monotonic() - began


async def size(programs: Path, count: int) -> None:
    with ring(programs) as start:
        nodes: list[Node] = []
        formed = 0.0
        for members in sorted({1, *range(10, count, 10), count}):
            nodes += [start([]) for _ in range(members - len(nodes))]
            formed += await until_all(nodes, Node.is_member)
        print(f"{count} nodes, ten at a time, have formed a ring in {formed:.0f} s")
        await asyncio.sleep(SETTLE)
        before = [cpu_seconds(node.process) for node in nodes]
        await asyncio.sleep(IDLE_FOR)
        idle = [100 * (cpu_seconds(node.process) - then) / IDLE_FOR for node, then in zip(nodes, before, strict=True)]
        memory = statistics.median(node.memory_mib() for node in nodes)
        print(f"idle: {statistics.median(idle):.2f} % of a core and {memory:.0f} MiB; the busiest {max(idle):.2f} %")
        nodes.append(start([]))
        print(f"one more has joined in {await until_all(nodes[-1:], Node.is_member):.1f} s")
        print(f"nodes were suspected {sum(it.log.read_text().count('may be down') for it in nodes)} times so far")
        await asyncio.sleep(10)
        dead = nodes.pop()
        dead.process.kill()
        known = await until_all(nodes, lambda node: node.says(f":{dead.port} is down"))
        print(f"all know that it was killed after {known:.1f} s")


async def cost(programs: Path, count: int) -> None:
    """Measures the CPU time of all nodes for a put of the Rust client."""
    with ring(programs) as start:
        nodes = [start([])]
        await until_all(nodes, Node.is_member)
        nodes += [start([]) for _ in range(count - 1)]
        await until_all(nodes, Node.is_member)
        load = ["put", f"--peer={HOST}:{FIRST_PORT}", f"--callers={CALLERS_PER_NODE * count}", "--seconds=4"]
        await storebench(programs / "storebench", *load, "--preload")
        took = []
        for _ in range(LOADED_ROUNDS):
            before = sum(cpu_seconds(node.process) for node in nodes)
            puts = await storebench(programs / "storebench", *load, "--warmup=0")
            took.append(1e6 * (sum(cpu_seconds(node.process) for node in nodes) - before) / puts)
        print(f"a put costs {count} nodes {statistics.median(took):.0f} µs, from {min(took):.0f} to {max(took):.0f}")


async def delay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, seconds: float) -> None:
    """Passes all bytes on, each after this time."""
    on_their_way: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

    async def deliver() -> None:
        while (next_bytes := await on_their_way.get())[1]:
            await asyncio.sleep(next_bytes[0] - time.monotonic())
            writer.write(next_bytes[1])
        writer.close()

    delivering = asyncio.create_task(deliver())
    try:
        while received := await reader.read(1 << 16):
            on_their_way.put_nowait((time.monotonic() + seconds, received))
    finally:
        on_their_way.put_nowait((0, b""))
        await delivering


async def proxy(port: int, one_way: float, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    answers, requests = await asyncio.open_connection(HOST, port)
    await asyncio.gather(delay(reader, requests, one_way), delay(answers, writer, one_way), return_exceptions=True)


async def client(port: int, command: str, number: int) -> list[float]:
    """Sends a command 20 times, with `KEY` replaced. Returns the milliseconds of each; infinity for an error."""
    reader, writer = await asyncio.open_connection(HOST, port)
    took = []
    for turn in range(20):
        began = time.monotonic()
        writer.write(command.replace("KEY", f"{number}/{turn}").encode() + b"\r\n")
        reply = await reader.readline()
        if reply.startswith(b"$") and not reply.startswith(b"$-"):
            await reader.readline()
        took.append(float("inf") if reply.startswith(b"-") else 1e3 * (time.monotonic() - began))
    writer.close()
    return took


async def distance(programs: Path, round_trip_ms: float) -> None:
    """The nodes reach each other through proxies. Twelve clients talk to them directly."""
    with ring(programs) as start:
        nodes, proxies = [], []
        for number in range(3):
            serve = partial(proxy, FIRST_PORT + number, round_trip_ms / 2e3)
            proxies.append(await asyncio.start_server(serve, HOST, 0))
            nodes.append(start(["--advertise", f"{HOST}:{proxies[-1].sockets[0].getsockname()[1]}"]))
            await until_all(nodes, Node.is_member)
        await asyncio.sleep(3)
        for command in ["SET KEY 1", "GET KEY", "INCR KEY", "INCR shared", "MSET a/KEY 1 b/KEY 1"]:
            results = await asyncio.gather(*(client(nodes[it % 3].port, command, it) for it in range(12)))
            took = sorted(it for result in results for it in result)
            print(
                f"{round_trip_ms:.0f} ms apart, {command}: median {statistics.median(took):.0f} ms, "
                f"longest {took[-1]:.0f} ms, {took.count(float('inf'))} of {len(took)} failed"
            )
        print(f"nodes were suspected {sum(it.log.read_text().count('may be down') for it in nodes)} times")
    for server in proxies:
        server.close()
    # The nodes are gone, so each connection through a proxy ends.
    await asyncio.gather(*(asyncio.all_tasks() - {asyncio.current_task()}), return_exceptions=True)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver and storebench")
    parser.add_argument("--nodes", type=int, nargs="*", default=[3, 100], help="sizes of idle rings")
    parser.add_argument("--loaded", type=int, nargs="*", default=[3, 6, 12], help="sizes of rings that get puts")
    parser.add_argument("--apart", type=float, nargs="*", default=[30, 100], help="round trips in milliseconds")
    options = parser.parse_args()
    for count in options.nodes:
        await size(options.programs.resolve(), count)
    for count in options.loaded:
        await cost(options.programs.resolve(), count)
    for round_trip_ms in options.apart:
        await distance(options.programs.resolve(), round_trip_ms)


if __name__ == "__main__":
    asyncio.run(main())
