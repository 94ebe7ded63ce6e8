"""Redis with its Sentinels, and HAProxy."""

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from cluster.servers import PORTS, Machine, RedisWithReplicas, Server, info

HAPROXY_CONFIG = Path(__file__).parents[2] / "deploy/haproxy.cfg"

HAPROXY = "127.0.0.1:6379"
"""Where that configuration listens. The benchmark has a network namespace of its own, so the port is free."""

DOWN_AFTER_MS = 2000
"""As long as a node of thrifty has to fail until the others name a new master."""


class RedisWithSentinels(RedisWithReplicas):
    """Each machine has a server of Redis and a Sentinel."""

    def __init__(self, work: Path) -> None:
        super().__init__(work)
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


@asynccontextmanager
async def haproxy(work: Path, addresses: list[str]) -> AsyncIterator[None]:
    """Runs the configuration of `deploy` for these nodes. The first connection goes to the first of them."""
    config = HAPROXY_CONFIG.read_text()
    for number, address in enumerate(addresses, 1):
        config = config.replace(f"node{number}.example.com:9900", address)
    server = Server(work, Machine(), next(PORTS), ["haproxy", "-f", "haproxy.cfg"])
    (server.folder / "haproxy.cfg").write_text(config)
    await server.start()
    try:
        yield
    finally:
        server.signal(signal.SIGKILL)
        await server.ended()
