"""Callers of one Python client that wait for a held lock: `waiters.py ADDRESS COUNT`.

It prints an empty line when all wait. At the end of its input, it prints a line for each caller that has stopped.
"""

import asyncio
import os
import sys
import uuid

from thrifty import AsyncClient  # type: ignore[import-not-found, unused-ignore]

ARRIVALS_PER_SECOND = 500

SETTLE = 2
"""Seconds after the last arrival until all callers have their position in the queue."""


async def main(address: str, count: int) -> None:
    client = AsyncClient([address], timeout=10)
    key = f"job/{uuid.uuid4()}"
    is_held = asyncio.Event()

    async def hold() -> None:
        async with client.lock(key, ttl=60):
            is_held.set()
            await asyncio.Future()

    callers = [asyncio.create_task(hold())]
    await asyncio.wait_for(is_held.wait(), 10)
    for _ in range(count):
        callers.append(asyncio.create_task(hold()))
        await asyncio.sleep(1 / ARRIVALS_PER_SECOND)
    await asyncio.sleep(SETTLE)
    print(flush=True)
    await asyncio.to_thread(sys.stdin.read)
    for caller in callers:
        if caller.done():
            print(repr(caller.exception()), flush=True)
    # An orderly end would hand the lock from one waiter to the next.
    os._exit(0)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2])))
