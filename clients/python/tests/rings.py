"""Rings of real storeserver processes."""

import os
import random
import re
import secrets
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from thrifty import Client

PROGRAMS = Path(os.environ["PROGRAMS_DIR"])
# Seconds for what should succeed, however busy the machine is.
TIMEOUT = 60

T = TypeVar("T")


def wait_until(condition: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + TIMEOUT
    while not (result := condition()):
        assert time.monotonic() < deadline, "the condition did not come true"
        time.sleep(0.02)
    return result


def storectl(*arguments: str | Path, check: bool = True) -> subprocess.CompletedProcess[str]:
    command = [PROGRAMS / "storectl", "--timeout", str(TIMEOUT), *arguments]
    return subprocess.run(command, check=check, stdout=subprocess.PIPE, text=True)


class Node:
    def __init__(self, address: str, log: Path, arguments: list[str | Path]) -> None:
        self.address = address
        self.log = log
        with log.open("w") as output:
            self.process = subprocess.Popen([PROGRAMS / "storeserver", *arguments], stdout=output, stderr=output)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def pause(self) -> None:
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(self.process.pid, os.WUNTRACED)

    def resume(self) -> None:
        self.process.send_signal(signal.SIGCONT)

    def leave(self) -> None:
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(TIMEOUT) == 0


class Ring:
    def __init__(self, folder: Path) -> None:
        self.name = f"python-{secrets.token_hex(4)}"
        # An address of its own, so that no other program takes a port while its node does not run.
        self.host = "127." + ".".join(str(random.randint(1, 254)) for _ in range(3))
        self.nodes: list[Node] = []
        self._folder = folder
        self._clients: list[Client] = []

    @property
    def peers(self) -> list[str]:
        return [node.address for node in self.nodes if node.process.poll() is None]

    def start(self, *options: str | Path, listen: str = "", data: Path | None = None, tls: Path | None = None) -> Node:
        if not listen:
            with socket.create_server((self.host, 0)) as free:
                listen = f"{self.host}:{free.getsockname()[1]}"
        arguments = [*options, f"--ring={self.name}", "--segments=16", f"--listen={listen}"]
        arguments += [f"--data-dir={data}", "--disk-reserve=64MiB"] if data else ["--memory"]
        if tls:
            arguments.append(f"--tls={tls}")
        if not (data and data.exists()):
            arguments.append(f"--peer={self.peers[0]}" if self.peers else "--bootstrap")
        node = Node(listen, self._folder / f"{len(self.nodes)}.log", arguments)
        self.nodes.append(node)
        wait_until(lambda: re.search(r"(started|joined|member of) ring", node.log.read_text()))
        with self.client(listen, tls) as client:  # A node that resumes may log that line before it serves.
            client.get("ready")
        return node

    def client(self, peers: str | None = None, tls: Path | None = None, timeout: float = TIMEOUT) -> Client:
        self._clients.append(Client(peers or self.peers, tls=tls, timeout=timeout))
        return self._clients[-1]

    def owners(self, key: str) -> list[Node]:
        located = storectl("--peer", self.peers[0], "locate", key).stdout
        nodes = {node.address: node for node in self.nodes}
        return [nodes[address] for address in re.findall(r"[\d.]+:\d+", located)]

    def close(self) -> None:
        for node in self.nodes:
            node.kill()
        for client in self._clients:
            client.close()


def value(client: Client, key: str | bytes) -> bytes | None:
    found = client.get(key)
    return found.value if found else None
