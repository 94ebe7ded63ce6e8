"""HAProxy in front of a ring."""

import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from cluster.servers import PORTS, Machine, Server

HAPROXY_CONFIG = Path(__file__).parents[2] / "deploy/haproxy.cfg"

HAPROXY = "127.0.0.1:6379"
"""Where that configuration listens. The benchmark has a network namespace of its own, so the port is free."""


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
