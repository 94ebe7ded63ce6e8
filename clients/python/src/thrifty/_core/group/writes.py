"""The writes through one shard. They take effect in the order of their calls, and are repeated while it is held.

A shard has one transaction in progress, because all of them lock the key of its claim. The writes that wait for it
share the next one. An attempt whose outcome is unknown may still take effect until its timeout. Its repeat has the same
values, so it goes out at once. But its callers and all later writes wait for that timeout.
"""

import asyncio
import random
from collections import deque
from collections.abc import Sequence
from time import monotonic
from typing import NamedTuple

from ..._errors import (
    DeniedError,
    ExhaustedError,
    InvalidError,
    OutcomeUnknownError,
    RefusedError,
    ThriftyError,
    UnavailableError,
)
from ..._requests import Delete, Put
from ..._results import Written
from ...store.v1 import store_pb2 as pb
from ..transaction import Guard, transact_under

# The most writes of one transaction, and the most bytes unless it has only one.
MAX_WRITES = 256
MAX_BYTES = 1 << 20
# The average pause before a repeat.
PAUSE = 0.1
# How long a write is repeated while the ring is overloaded or full. A full ring would keep its caller for ever.
EXHAUSTED_FOR = 10


class _Waiting(NamedTuple):
    write: Put | Delete
    done: asyncio.Future[Written]


class Writes:
    def __init__(self, guard: Guard, requests: asyncio.Semaphore) -> None:
        self._guard = guard
        self._requests = requests
        self._waiting: deque[_Waiting] = deque()
        self._sending: asyncio.Task[None] | None = None

    async def write(self, write: Put | Delete) -> Written:
        """If the caller is cancelled after the write was sent, later ones still wait for it."""
        done: asyncio.Future[Written] = asyncio.get_running_loop().create_future()
        self._waiting.append(_Waiting(write, done))
        if not self._sending or self._sending.done():
            self._sending = asyncio.create_task(self._send_all())
        return await done

    async def _send_all(self) -> None:
        while batch := self._next():
            await self._carry_out(batch)

    def _next(self) -> list[_Waiting]:
        """Takes the writes of the next transaction, except those whose callers have gone."""
        batch: list[_Waiting] = []
        size = 0
        while self._waiting and len(batch) < MAX_WRITES:
            if self._waiting[0].done.cancelled():
                self._waiting.popleft()
                continue
            size += self._waiting[0].write.message.ByteSize()
            if batch and size > MAX_BYTES:
                break
            batch.append(self._waiting.popleft())
        return batch

    async def _carry_out(self, batch: list[_Waiting]) -> None:
        try:
            results = await self._send([write for write, _ in batch])
        except ThriftyError as error:
            # One of them may be the reason, and the others need not fail with it.
            splits = len(batch) > 1 and isinstance(error, InvalidError | DeniedError | RefusedError)
            for waiting in batch:
                if splits:
                    await self._carry_out([waiting])
                elif not waiting.done.cancelled():
                    waiting.done.set_exception(error)
        else:
            for (write, done), result in zip(batch, results, strict=True):
                if not done.cancelled():
                    done.set_result(write.result(result))

    async def _send(self, writes: list[Put | Delete]) -> Sequence[pb.TransactResult]:
        """Ends when none of its attempts can take effect any more."""
        unknown: OutcomeUnknownError | None = None
        exhausted_at: float | None = None
        settled_at = 0.0
        try:
            while True:
                try:
                    async with self._requests:
                        return await transact_under(self._guard.ring, [self._guard], [], writes)
                except OutcomeUnknownError as error:
                    unknown, settled_at = error, monotonic() + self._guard.ring.timeout
                except ExhaustedError:
                    exhausted_at = exhausted_at or monotonic()
                    if monotonic() >= exhausted_at + EXHAUSTED_FOR:
                        raise
                except UnavailableError:
                    pass
                await asyncio.sleep(PAUSE * random.uniform(0.5, 1.5))
        except ThriftyError as error:
            raise unknown or error from None
        finally:
            if unknown:
                await asyncio.sleep(settled_at - monotonic())
