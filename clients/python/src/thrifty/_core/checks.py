"""Reads the keys of all locks of a client together, because they may have been deleted or replaced.

A check only confirms values. Each lock that it can't confirm then reads its key with an ordinary request, which also
gets past a node that hangs.
"""

import asyncio
from contextlib import suppress

from .._errors import ThriftyError
from ..store.v1 import store_pb2 as pb
from .clock import monotonic
from .ring import Ring
from .rpc.status import RpcError

# The time from one check to the next, which is also the timeout of each.
CHECK_INTERVAL = 1.0
# The most keys in one call. The longest ones then fill half of a message.
MAX_KEYS = 500


class Checks:
    def __init__(self, ring: Ring) -> None:
        self._ring = ring
        # The key and value of each lock, by the event that is set when they are in doubt.
        self._expected: dict[asyncio.Event, tuple[bytes, bytes]] = {}
        self._checker: asyncio.Task[None] | None = None

    async def until_in_doubt(self, key: bytes, value: bytes) -> None:
        """Returns when a check has not found this value under the key."""
        in_doubt = asyncio.Event()
        self._expected[in_doubt] = key, value
        if not self._checker or self._checker.done():
            self._checker = asyncio.create_task(self._run())
        try:
            await in_doubt.wait()
        finally:
            del self._expected[in_doubt]

    def close(self) -> None:
        if self._checker:
            self._checker.cancel()

    async def _run(self) -> None:
        checked_at = monotonic()
        while self._expected:
            await asyncio.sleep(checked_at + CHECK_INTERVAL - monotonic())
            checked_at = monotonic()
            locks = list(self._expected.items())
            await asyncio.gather(
                *(self._check(dict(locks[at : at + MAX_KEYS])) for at in range(0, len(locks), MAX_KEYS))
            )

    async def _check(self, locks: dict[asyncio.Event, tuple[bytes, bytes]]) -> None:
        found = await self._read([key for key, _ in locks.values()])
        for in_doubt, (key, value) in locks.items():
            if found.get(key) != value:
                in_doubt.set()

    async def _read(self, keys: list[bytes]) -> dict[bytes, bytes]:
        """Returns the values that it could read."""
        request = pb.BatchRequest(items=[pb.BatchItem(get=pb.GetRequest(key=key)) for key in keys])
        deadline = monotonic() + CHECK_INTERVAL
        with suppress(ThriftyError, RpcError):
            node = await self._ring.choose(self._ring.view.owners(keys[0]), (), deadline)
            response = await node.connection.batch(request, deadline - monotonic())
            return {key: result.get.value for key, result in zip(keys, response.results, strict=False)}
        return {}
