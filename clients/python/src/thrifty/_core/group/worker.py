"""When a worker may work on which shard, by the same rules as crates/core/src/group/worker.rs.

This is a pure state machine. Its times are milliseconds on a steady clock that goes on while the machine is suspended.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum
from typing import TypeAlias

from ...group.v1 import group_pb2 as pb

# The renewals in one lease. If one has no answer when the next is due, the worker tries another node. So it can try
# three more nodes before its lease ends.
RENEWALS = 5
# How long a worker without a lease waits for an answer. It has nothing to lose. A join may need a read and two steps,
# which take four seconds with 200 ms between nodes.
JOIN_TIMEOUT_MS = 5000
# The most characters of an error that a node keeps.
MAX_ERROR_LENGTH = 500


@dataclass(frozen=True, slots=True)
class Send:
    """Send this to the node. It replaces any that was not sent yet."""

    sent: int
    revision: int
    holding: tuple[int, ...]
    is_leaving: bool
    returning: tuple[int, ...]
    error: tuple[int, str] | None  # The last of these that has failed, and why.


@dataclass(frozen=True, slots=True)
class Reconnect:
    """Close the stream, open one to another node, and call `connected`."""


@dataclass(frozen=True, slots=True)
class Start:
    """Begin to work on a shard, with this token."""

    shard: int
    token: int


@dataclass(frozen=True, slots=True)
class HandOver:
    """Begin no new work on a shard, finish what is running, and then call `finished`."""

    shard: int


@dataclass(frozen=True, slots=True)
class Abandon:
    """Stop the work on a shard at once, and then call `finished`. It may have another holder already."""

    shard: int


Order: TypeAlias = Send | Reconnect | Start | HandOver | Abandon


class _Stage(IntEnum):
    WORKING = 0
    HANDING_OVER = 1
    ABANDONED = 2


class _Heard(IntEnum):
    """What a worker has heard from its node since a renewal."""

    NOTHING = 0
    ACKNOWLEDGEMENT = 1  # A response that answers an earlier renewal, or none.
    ANSWER = 2


class Rules:
    """A worker that has no lease and no stream at first. Its methods return what the driver has to do."""

    def __init__(self, lease: int) -> None:
        self.until = 0  # When the lease ends, unless it is renewed. No work may begin from then on.
        self.is_leaving = False
        self._lease = lease
        self._revision = 0  # The worker never begins a token that is not higher.
        self._shards: dict[int, tuple[int, _Stage]] = {}
        self._failed: dict[
            int, int
        ] = {}  # The tokens of the shards whose work has failed, until their claims are gone.
        self._last_error: tuple[int, str] | None = None
        self._has_news = False  # Whether it has something to tell before the next renewal is due.
        # When the last regular renewal was sent, and what came of it; None while there is no stream.
        self._asked: tuple[int, _Heard] | None = None
        self._heard_at = 0  # When the last response came.

    @property
    def is_idle(self) -> bool:
        return not self._shards

    def connected(self, now: int) -> None:
        self._asked, self._has_news = (now, _Heard.NOTHING), True

    def disconnected(self) -> None:
        self._asked = None

    def assigned(self, response: pb.WorkResponse, now: int) -> list[Order]:
        orders = self._check_lease(now)
        if self._is_stuck(now) or response.revision < self._revision:
            return orders
        self._heard_at = now
        if self._asked:
            at, heard = self._asked
            self._asked = at, max(heard, _Heard.ANSWER if response.answers_ms >= at else _Heard.ACKNOWLEDGEMENT)
        if response.renewed:
            self.until = max(self.until, response.answers_ms + self._lease)
        if now >= self.until:
            return orders
        stages = {(it.shard, it.token): _Stage.HANDING_OVER if it.revoked else _Stage.WORKING for it in response.grants}
        orders += self._stop(lambda shard, token: stages.get((shard, token), _Stage.ABANDONED))
        self._failed = dict(self._failed.items() & stages.keys())
        for grant in response.grants:
            if grant.token <= self._revision or grant.shard in self._shards:
                continue
            if grant.revoked or self.is_leaving:
                self._has_news = True
            else:
                self._shards[grant.shard] = grant.token, _Stage.WORKING
                orders.append(Start(grant.shard, grant.token))
        self._revision = response.revision
        return orders

    def finished(self, shard: int) -> None:
        """All work on a shard has ended, as it was ordered or by itself. The shard is released."""
        self._shards.pop(shard, None)
        self._has_news = True

    def give_back(self, shard: int, error: str) -> None:
        """The work on a shard has failed. If some of it still runs, the node revokes it, and so limits that time."""
        self._failed[shard], _ = self._shards[shard]
        self._last_error, self._has_news = (shard, error[:MAX_ERROR_LENGTH]), True

    def leave(self) -> list[Order]:
        """Hands all shards over, and leaves the group. The node ends the stream when that is done."""
        self.is_leaving = self._has_news = True
        return self._stop(lambda *_: _Stage.HANDING_OVER)

    def advance(self, now: int) -> tuple[list[Order], float]:
        """Does what is due. To be called after anything has happened, and at the returned time."""
        orders = self._check_lease(now)
        lease_ends = self.until if now < self.until else math.inf
        if not self._asked or self._is_stuck(now):
            return orders, lease_ends
        asked, heard = self._asked
        due = self._due(asked, heard, now)
        if now >= due:
            if heard != _Heard.ANSWER:
                self.disconnected()
                return [*orders, Reconnect()], lease_ends
            due, self._asked, self._has_news = self._due(now, _Heard.NOTHING, now), (now, _Heard.NOTHING), True
        if self._has_news:
            self._has_news = False
            error = self._last_error if self._failed else None
            orders.append(Send(now, self._revision, tuple(self._shards), self.is_leaving, tuple(self._failed), error))
        return orders, min(lease_ends, due)

    def _due(self, asked: int, heard: _Heard, now: int) -> int:
        """When the regular renewal after this one is due, or when the worker tries another node.

        An acknowledgement shows that the ring is slow. The worker then waits for half of its lease, and longer while
        more of them come.
        """
        if heard != _Heard.ANSWER and now >= self.until:
            return asked + JOIN_TIMEOUT_MS
        period = self._lease // RENEWALS
        if heard == _Heard.ACKNOWLEDGEMENT:
            return max(asked + self._lease // 2, self._heard_at + period)
        return asked + period

    def _is_stuck(self, now: int) -> bool:
        """Whether work has outlasted the lease. A new lease would keep its shards from others while it hangs."""
        return now >= self.until and not self.is_idle

    def _check_lease(self, now: int) -> list[Order]:
        return self._stop(lambda *_: _Stage.ABANDONED) if now >= self.until else []

    def _stop(self, least: Callable[[int, int], _Stage]) -> list[Order]:
        """Brings each shard to the stage that `least` gives for it and its token, unless it is further already."""
        orders: list[Order] = []
        for shard, (token, stage) in self._shards.items():
            if (new := least(shard, token)) > stage:
                self._shards[shard] = token, new
                orders.append(Abandon(shard) if new == _Stage.ABANDONED else HandOver(shard))
        return orders
