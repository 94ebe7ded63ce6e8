"""Clients behind HAProxy. It keeps a connection that ends with a stream still open, until its timeout."""

import csv
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from subprocess import PIPE

import pytest
from rings import TIMEOUT, Ring, wait_until

# Each program uses all kinds of streams, and ends in the way of its argument. After "close", it waits for its input.
PYTHON = """
import sys, thrifty
client = thrifty.Client(timeout=60)
client.put("a", "apple")
watch, router = client.watch("a"), client.router("g")
next(watch), router.workers()
with client.lock("lock"), client.election("g", name="a"):
    pass
if sys.argv[1] != "exit":
    client.close()
print("ended", flush=True)
if sys.argv[1] == "close":
    sys.stdin.read()
"""
ASYNCIO = """
import asyncio, sys, thrifty
async def main():
    global client, watch
    client = thrifty.AsyncClient(timeout=60)
    await client.put("a", "apple")
    watch, router = client.watch("a"), client.router("g")
    await anext(watch), await router.workers()
    async with client.lock("lock"), client.election("g", name="a"):
        pass
    if sys.argv[1] != "exit":
        await client.close()
asyncio.run(main())
print("ended", flush=True)
if sys.argv[1] == "close":
    sys.stdin.read()
"""
NODE = """
async function main(how) {
  const client = new (require("thrifty-kv").Client)({ timeoutMs: 60_000 });
  await client.put("a", "apple");
  if (how !== "exit") { // These would keep the process alive.
    await client.watch("a").next();
    await client.router("g");
    await client.lock("lock");
    await client.election("g", { name: "a" });
    await client.close();
  }
  console.log("ended");
  if (how === "close") process.stdin.resume();
}
main(process.argv[1]);
"""
COMMANDS = {
    "python": [sys.executable, "-c", PYTHON],
    "asyncio": [sys.executable, "-c", ASYNCIO],
    # With this patch, a read of stdin would block all greenlets. So `close` alone has to do the work.
    "gevent": [sys.executable, "-c", f"import gevent.monkey; gevent.monkey.patch_all(){PYTHON}"],
    "node": ["node", "-e", NODE],
}

Spawn = Callable[..., subprocess.Popen[str]]


@dataclass
class Haproxy:
    address: str
    stats: tuple[str, int]

    def connections(self) -> int:
        """How many connections of clients it keeps."""
        with socket.create_connection(self.stats, TIMEOUT) as stats, stats.makefile() as lines:
            stats.sendall(b"show stat ring 1 -1\n")
            return int(next(csv.DictReader(lines))["scur"])


@pytest.fixture
def haproxy(ring: Ring, spawn: Spawn, tmp_path: Path) -> Iterator[Haproxy]:
    """Stands before a node that clients can't reach at its address in the layout."""
    with (
        socket.create_server((ring.host, 0)) as listener,
        socket.create_server((ring.host, 0)) as stats,
        socket.socket() as refusing,
    ):
        refusing.bind((ring.host, 0))
        node = ring.start(f"--advertise={ring.host}:{refusing.getsockname()[1]}")
        (tmp_path / "haproxy.cfg").write_text(f"""
            global
                maxconn 100
                stats socket fd@{stats.fileno()}
            listen ring
                mode http
                timeout connect 1h
                timeout client 1h
                timeout server 1h
                bind fd@{listener.fileno()} proto h2
                server node {node.address} proto h2\n""")
        spawn("haproxy", "-db", "-f", "haproxy.cfg", pass_fds=[listener.fileno(), stats.fileno()])
        yield Haproxy(f"{ring.host}:{listener.getsockname()[1]}", stats.getsockname())


@pytest.mark.parametrize("how", ["close", "close and exit", "exit"])
@pytest.mark.parametrize("client", COMMANDS)
def test_haproxy_keeps_no_connection_of_a_client_that_has_ended(
    ring: Ring, haproxy: Haproxy, spawn: Spawn, client: str, how: str
) -> None:
    program = spawn(*COMMANDS[client], how, env={"THRIFTY_PEER": haproxy.address}, stdin=PIPE, stdout=PIPE)
    assert program.stdout
    assert program.stdout.readline() == "ended\n"
    ring.nodes[0].pause()  # Otherwise the next heartbeat would show HAProxy that the client is gone.
    wait_until(lambda: haproxy.connections() == 0)
    program.communicate(timeout=TIMEOUT)
    assert program.returncode == 0
