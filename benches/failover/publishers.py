"""The messages for the subscribers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from cluster.clients import Redis, RequestError
from cluster.servers import Server

PAUSE = 0.05
"""Seconds between two messages at one server."""


@asynccontextmanager
async def publishing(servers: list[Server]) -> AsyncIterator[None]:
    """Publishes at each server. So a subscriber's gap is its own, and not the failover of a publisher."""
    tasks = [asyncio.create_task(publish(server)) for server in servers]
    try:
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def publish(server: Server) -> None:
    with Redis(server.port, server.host) as client:
        while True:
            with suppress(RequestError):
                await client.call("PUBLISH", "news", "x")
            await asyncio.sleep(PAUSE)
