"""Queues for the keys on which the transaction functions of one client conflict.

Of functions that read and write a key at the same time, only one can commit. The others only load the ring, and some
lose again and again. So after a conflict, they run one after the other, in the order of their arrival. This only saves
work: the ring still checks every commit.
"""

import asyncio
from collections.abc import Iterable
from typing import TypeAlias

# For each key that has a queue, a future that is done when its last function leaves.
Queues: TypeAlias = dict[bytes, asyncio.Future[None]]


class Place:
    """A function's place in the queues of its keys. It joins all at once, so it waits only for earlier functions."""

    def __init__(self, queues: Queues, keys: Iterable[bytes]) -> None:
        self._queues = queues
        self._keys = list(keys)
        self._left: asyncio.Future[None] = asyncio.Future()
        self._earlier = {queues[key] for key in self._keys if key in queues}
        queues.update(dict.fromkeys(self._keys, self._left))

    async def wait(self, timeout: float) -> None:
        """Returns when the function is first in all its queues, or after `timeout`."""
        if self._earlier:
            await asyncio.wait(self._earlier, timeout=timeout)

    def leave(self) -> None:
        self._left.set_result(None)
        for key in self._keys:
            if self._queues.get(key) is self._left:
                del self._queues[key]
