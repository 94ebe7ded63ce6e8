"""Runs a task of `libraries.py` with our client for Python, or with redis-py. All callers share one client."""

import asyncio
import dataclasses
import json
import sys
from typing import Any

import redis  # type: ignore[import-not-found, unused-ignore]
import redis.asyncio  # type: ignore[import-not-found, unused-ignore]

import thrifty  # type: ignore[import-not-found, unused-ignore]

from ..inputs import Keys
from ..measure import closed_loop, expect

LOCK_TTL = 10


class OfThrifty:
    def __init__(self, host: str, port: int, keys: Keys) -> None:
        self.client = thrifty.AsyncClient([f"{host}:{port}"])
        self.blocking = thrifty.Client([f"{host}:{port}"])
        self.keys = keys

    async def get_blocking(self) -> None:
        found = self.blocking.get(self.keys.any())
        expect("the value", found and found.text, self.keys.value)

    async def put(self) -> None:
        await self.client.put(self.keys.any(), self.keys.value)

    async def increment(self) -> None:
        await self.client.increment(self.keys.any())

    async def transfer(self) -> None:
        names = self.keys.some(2)

        async def move(transaction: Any) -> None:
            payer, payee = await transaction.get_many(names)
            transaction.put(names[0], str(int(payer.text) - 1))
            transaction.put(names[1], str(int(payee.text) + 1))

        await self.client.transact(move)

    async def list(self) -> None:
        names = {found.key async for found in self.client.scan(self.keys.prefix, keys_only=True)}
        expect("the number of keys", len(names), self.keys.count)

    async def lock(self) -> None:
        async with self.client.lock(self.keys.any(), ttl=LOCK_TTL):
            pass

    async def close(self) -> None:
        self.blocking.close()
        await self.client.close()


class OfRedis:
    def __init__(self, host: str, port: int, keys: Keys) -> None:
        # A client from a URL doesn't retry, so all errors show.
        self.client = redis.asyncio.Redis.from_url(f"redis://{host}:{port}")
        self.blocking = redis.Redis.from_url(f"redis://{host}:{port}", decode_responses=True)
        self.keys = keys

    async def get_blocking(self) -> None:
        expect("the value", self.blocking.get(self.keys.any()), self.keys.value)

    async def put(self) -> None:
        await self.client.set(self.keys.any(), self.keys.value)

    async def increment(self) -> None:
        await self.client.incr(self.keys.any())

    async def transfer(self) -> None:
        names = self.keys.some(2)

        async def move(pipeline: Any) -> None:
            payer, payee = await pipeline.mget(names)
            pipeline.multi()
            pipeline.set(names[0], int(payer) - 1)
            pipeline.set(names[1], int(payee) + 1)

        await self.client.transaction(move, *names)

    async def list(self) -> None:
        names = {key async for key in self.client.scan_iter(f"{self.keys.prefix}*", count=1000)}
        expect("the number of keys", len(names), self.keys.count)

    async def lock(self) -> None:
        async with self.client.lock(self.keys.any(), timeout=LOCK_TTL):
            pass

    async def close(self) -> None:
        self.blocking.close()
        await self.client.aclose()


async def main(task: Any) -> None:
    library = OfThrifty if task["store"] == "thrifty" else OfRedis
    client = library(task["host"], task["port"], Keys(task["prefix"], task["count"], task["value"]))
    result = await closed_loop([getattr(client, task["request"])] * task["callers"], task["seconds"])
    await client.close()
    print(json.dumps(dataclasses.asdict(result)))


if __name__ == "__main__":
    asyncio.run(main(json.load(sys.stdin)))
