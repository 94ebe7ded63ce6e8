"""Clusters of thrifty, etcd and Redis, by default on loopback. They end only processes that they started."""

import asyncio
import itertools
import json
import os
import signal
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from .clients import LOOPBACK, Client, Http, Redis, RequestError

GIVE_UP_AFTER = 90.0
"""Seconds that a condition may take. A ring settles in a few."""

LOOK_AGAIN = 0.1
"""Seconds between two checks of a condition. For each status, a node asks all others."""

PORTS = itertools.count(19000)
"""No port is used twice. They are below those that Linux gives to outgoing connections."""

DOWN_AFTER_MS = 2000
"""As long as a node of thrifty has to fail until the others name a new master."""


class BenchmarkError(Exception):
    """The servers don't do what the measurement needs."""


class CommandError(BenchmarkError):
    """A program has ended with an error."""

    def __init__(self, words: Sequence[str | Path], stderr: str) -> None:
        super().__init__(f"`{' '.join(map(str, words))}` failed: {stderr}")
        self.stderr = stderr


async def until(what: str, holds: Callable[[], Awaitable[bool]]) -> None:
    deadline, why = time.monotonic() + GIVE_UP_AFTER, ""
    while time.monotonic() < deadline:
        try:
            if await holds():
                return
        except RequestError as error:
            why = f"; the last error was: {error}"
        await asyncio.sleep(LOOK_AGAIN)
    raise BenchmarkError(f"waited {GIVE_UP_AFTER:.0f} s in vain until {what}{why}")


async def command(*words: str | Path, stdin: str | None = None) -> str:
    """Runs a program to its end, without delaying the load. Returns its output."""
    ran = await asyncio.to_thread(subprocess.run, words, input=stdin, capture_output=True, text=True, env=environment())
    if ran.returncode != 0:
        raise CommandError(words, ran.stderr.strip())
    return ran.stdout


async def storebench(*words: str | Path) -> int:
    """Runs this command line of `storebench`. Returns the number of its requests, all of which have succeeded."""
    report = json.loads(await command(*words, "--json"))
    if any(report["errors"].values()):
        raise BenchmarkError(f"requests of storebench have failed: {report['errors']}")
    return int(report["requests"])


async def preload(work: Path, source: Path) -> list[str]:
    """Compiles a library. Returns the words that start a program with it."""
    library = work / source.with_suffix(".so").name
    await command("cc", "-O2", "-shared", "-fPIC", "-o", library, source)
    return ["env", f"LD_PRELOAD={library}"]


def cpu_seconds(process: subprocess.Popen[bytes]) -> float:
    """It includes threads that have ended. The number is that which `clock_getcpuclockid` returns on Linux."""
    return time.clock_gettime(~process.pid << 3 | 2)


def environment() -> dict[str, str]:
    """Settings from the caller's environment must not reach the servers."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("THRIFTY_", "ETCD_"))}


@dataclass(frozen=True)
class Machine:
    """Where a server runs."""

    host: str = LOOPBACK
    launcher: Sequence[str] = ()
    """The words that start a program there."""
    zone: str | None = None


class Server:
    """A process with a folder of its own."""

    def __init__(self, work: Path, machine: Machine, port: int, words: list[str], group: int | None = None) -> None:
        self.host, self.port, self.group = machine.host, port, group
        self.words = [*machine.launcher, *words]
        self.folder = work / str(port)
        self.folder.mkdir()
        self.process: subprocess.Popen[bytes] | None = None

    async def start(self, *more: str) -> None:
        with (self.folder / "log").open("a") as log:
            self.process = subprocess.Popen(
                [*self.words, *more], cwd=self.folder, stdout=log, stderr=log, env=environment(), group=self.group
            )

    def cpu_seconds(self) -> float:
        """Of the running process."""
        return cpu_seconds(self.process) if self.process and self.process.poll() is None else 0

    def signal(self, number: signal.Signals) -> None:
        if self.process:
            self.process.send_signal(number)

    async def ended(self) -> None:
        async def has_ended() -> bool:
            return self.process is None or self.process.poll() is not None

        await until(f"the server on port {self.port} ends", has_ended)


class Cluster(ABC):
    """The servers of one store."""

    name: str

    def __init__(self, work: Path) -> None:
        self.work = work
        self.members: list[Server] = []
        self.machines: list[Machine] = []
        """The machine of each member. Without any, all members run on this one."""

    @abstractmethod
    async def start(self, size: int) -> None: ...

    @abstractmethod
    def client(self, member: Server) -> Client: ...

    @abstractmethod
    async def is_settled(self) -> bool:
        """Whether all members are up, agree on that, and have nothing to change."""

    @abstractmethod
    async def victim(self, run: int) -> Server:
        """The member that has the fault in this run."""

    def machine(self, number: int) -> Machine:
        return self.machines[number] if self.machines else Machine()

    async def settled(self) -> None:
        await until(f"all members of {self.name} are up and stable", self.is_settled)

    def last_words(self) -> str:
        """The end of each member's log."""
        logs = ((it.port, (it.folder / "log").read_text(errors="replace").splitlines()) for it in self.members)
        return "\n".join(f"{port}: {line}" for port, lines in logs for line in lines[-5:])

    def close(self) -> None:
        for member in self.members:
            if member.process:
                member.process.kill()
                member.process.wait()


class Ring(Cluster):
    """Nodes of thrifty, with default settings. The words of `launcher` come before each one's command.

    With `groups`, each node runs with its port as its group id. A firewall can then tell whose connection it sees.
    """

    name = "thrifty"

    def __init__(self, work: Path, programs: Path, launcher: list[str], *, groups: bool = False) -> None:
        super().__init__(work)
        self.programs, self.launcher, self.groups = programs, launcher, groups
        self.storage = ["--data-dir", "data"]

    async def start(self, size: int) -> None:
        await self.add()
        await self.settled()
        for _ in range(size - 1):
            await self.add()
        await self.settled()

    async def add(self) -> None:
        machine, port = self.machine(len(self.members)), next(PORTS)
        words = [*self.launcher, str(self.programs / "storeserver"), *self.storage]
        words += ["--listen", f"{machine.host}:{port}", "--insecure"] if self.machines else ["--port", str(port)]
        words += ["--zone", machine.zone] if machine.zone else []
        place = ["--peer", f"{self.members[0].host}:{self.members[0].port}"] if self.members else ["--bootstrap"]
        self.members.append(Server(self.work, machine, port, words, port if self.groups else None))
        await self.members[-1].start(*place)

    async def end(self, node: Server, how: str) -> None:
        """Ends a node with `storectl shutdown` or `storectl leave`."""
        await command(self.programs / "storectl", "--peer", f"{node.host}:{node.port}", how)
        await node.ended()

    def client(self, member: Server) -> Client:
        return Redis(member.port, member.host)

    async def is_settled(self) -> bool:
        epochs = set()
        for member in self.members:
            with Http(member.port, member.host) as client:
                status = await client.get("/v1/status")
            # A node's keys are missing if it hasn't answered.
            well = [it["state"] == "up" and it["keys"] is not None for it in status["nodes"]]
            hangs = any(it["disk"] and it["disk"].get("hangs") for it in status["nodes"])
            if status["phase"] != "stable" or well != [True] * len(self.members) or hangs:
                return False
            epochs.add(status["epoch"])
        return len(epochs) == 1

    async def victim(self, run: int) -> Server:
        return self.members[run % len(self.members)]


class Etcd(Cluster):
    """Members of etcd with default settings, each after the words of `launcher`. Its leader has the faults."""

    name = "etcd"

    def __init__(self, work: Path, launcher: Sequence[str] = ()) -> None:
        super().__init__(work)
        self.launcher = launcher

    async def start(self, size: int) -> None:
        machines = [self.machine(number) for number in range(size)]
        ports = {next(PORTS): f"http://{machine.host}:{next(PORTS)}" for machine in machines}
        everyone = ",".join(f"{port}={peer}" for port, peer in ports.items())
        for machine, (port, peer) in zip(machines, ports.items(), strict=True):
            url = f"http://{machine.host}:{port}"
            words = [*self.launcher, "etcd", "--name", str(port), "--data-dir", "data", "--initial-cluster", everyone]
            words += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
            words += ["--listen-client-urls", url, "--advertise-client-urls", url]
            self.members.append(Server(self.work, machine, port, words))
            await self.members[-1].start()
        await self.settled()

    def client(self, member: Server) -> Client:
        return Http(member.port, member.host)

    async def leaders(self) -> list[Server | None]:
        """The leader that each member follows."""
        by_id, followed = {}, []
        for member in self.members:
            with Http(member.port, member.host) as client:
                status = await client.call("/v3/maintenance/status")
            by_id[status["header"]["member_id"]] = member
            followed.append(status.get("leader"))
        return [by_id.get(leader) for leader in followed]

    async def is_settled(self) -> bool:
        leaders = set(await self.leaders())
        return len(leaders) == 1 and None not in leaders

    async def victim(self, run: int) -> Server:
        if leader := (await self.leaders())[0]:
            return leader
        raise BenchmarkError("etcd has lost its leader without a fault")


class RedisWithReplicas(Cluster):
    """Servers of Redis, each with these lines in its configuration. The first is the master, and has the faults."""

    name = "Redis"

    def __init__(self, work: Path, settings: Sequence[str] = ()) -> None:
        super().__init__(work)
        self.settings = settings
        self.servers: list[Server] = []

    async def start(self, size: int) -> None:
        for machine in map(self.machine, range(size)):
            lines = [f"replicaof {self.servers[0].host} {self.servers[0].port}"] if self.servers else []
            self.servers.append(await self.add(machine, [*lines, "repl-diskless-sync-delay 0", *self.settings]))
        await until("the replicas are online", self.replicas_are_online)

    async def add(self, machine: Machine, lines: list[str], *options: str) -> Server:
        server = Server(self.work, machine, next(PORTS), ["redis-server", "redis.conf", *options])
        lines = [f"bind {server.host}", f"port {server.port}", "protected-mode no", *lines]
        (server.folder / "redis.conf").write_text("\n".join(lines))
        self.members.append(server)
        await server.start()
        return server

    def client(self, member: Server) -> Client:
        return Redis(member.port, member.host)

    async def replicas_are_online(self) -> bool:
        return (await info(self.servers[0])).count("state=online") == len(self.servers) - 1

    async def is_settled(self) -> bool:
        return await self.replicas_are_online()

    async def victim(self, run: int) -> Server:
        return self.servers[0]


class RedisWithSentinels(RedisWithReplicas):
    """Each machine has a server of Redis and a Sentinel."""

    def __init__(self, work: Path, settings: Sequence[str] = ()) -> None:
        super().__init__(work, settings)
        self.sentinels: list[Server] = []

    async def start(self, size: int) -> None:
        # A Sentinel asks the master for its replicas at its start, and then only every ten seconds.
        await super().start(size)
        master = self.servers[0]
        lines = [f"sentinel monitor mymaster {master.host} {master.port} {size // 2 + 1}"]
        lines += [f"sentinel down-after-milliseconds mymaster {DOWN_AFTER_MS}"]
        for machine in map(self.machine, range(size)):
            self.sentinels.append(await self.add(machine, lines, "--sentinel"))
        await self.settled()

    async def is_settled(self) -> bool:
        size = len(self.servers)
        return all([f"slaves={size - 1},sentinels={size}" in await info(it) for it in self.sentinels])


async def masters_host(sentinel: Server) -> str:
    words = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]
    return (await command("redis-cli", "-e", "-h", sentinel.host, "-p", str(sentinel.port), *words)).split()[0]


async def info(server: Server) -> str:
    with Redis(server.port, server.host) as client:
        return (await client.call("INFO")).decode()
