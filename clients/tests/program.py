"""The Python client's part in each situation of `test_situations.py`."""

import asyncio
import dataclasses
import json
import sys
from contextlib import suppress

from freezegun import freeze_time

from thrifty import AsyncClient, CleanupError, InvalidError, LockLostError, RefusedError

SHARDS = 256


async def transact(client):
    async def increment(tx):
        tx.increment("count")

    while True:
        await client.transact(increment)
        print("done", flush=True)
        if not await asyncio.to_thread(sys.stdin.readline):
            return


async def lock(client):
    async def hold(name, holders, wait_ms):
        wait = int(wait_ms) / 1000
        with suppress(LockLostError):
            async with client.lock("lock", ttl=3600, text=name, holders=int(holders), wait=wait) as held:
                print(name, "holds", flush=True)
                await held.lost()
                print(name, "stops", flush=True)

    callers = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        callers.append(asyncio.create_task(hold(*line.split())))
    await asyncio.gather(*callers)


async def save(client):
    started = asyncio.Semaphore(0)

    async def run(shard):
        started.release()
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.08 * shard.number)
            await shard.put("state", "saved")

    async with client.group("g", name="a", handover=5, run=run):
        for _ in range(SHARDS):
            await started.acquire()


async def fail(client):
    failed = asyncio.Semaphore(0)

    async def run(shard):
        failed.release()
        raise ConnectionError("the database is down")

    with suppress(CleanupError):
        async with client.group("g", name="a", run=run):
            for _ in range(2 * SHARDS):
                await failed.acquire()


async def resign(client):
    async def run(shard):
        print("leading", flush=True)
        try:
            await client.close()
        finally:
            await shard.put("state", "saved")
            await client.close()

    async with client.election("g", name="a", handover=3600, run=run) as group:
        await group.wait()


async def read(client):
    try:
        async for found in client.scan():
            print("scanned", found.key.decode(), found.text)
    except RefusedError:
        print("refused")
    async for event in client.watch(prefix=""):
        if event.type == "put":
            print("put", event.key.decode(), event.found.text)
        elif event.type == "large":
            print("large", event.key.decode())
        elif event.type == "synced":
            print("synced")
            return


async def close(client):
    counts, busy = [], asyncio.Event()

    async def write():
        with suppress(InvalidError):
            while True:
                counts.append(await client.increment("count"))
                if len(counts) == 210:
                    busy.set()

    writers = asyncio.gather(*(write() for _ in range(20)))
    await busy.wait()
    await client.close()
    await writers
    print(len(counts))


async def freeze(client):
    await client.increment("count")
    with freeze_time("2024-01-01"):
        async with client.lock("lock"):
            print("locked", flush=True)
            await asyncio.to_thread(sys.stdin.readline)
    print(await client.increment("count"))


async def describe(client):
    print(json.dumps(dataclasses.asdict(await client.leader("g"))))


async def main():
    async with AsyncClient(timeout=20) as client:
        await globals()[sys.argv[1]](client)


asyncio.run(main())
