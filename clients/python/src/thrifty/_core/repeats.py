"""The rules by which a write of one key survives the failure of its node, and takes effect at most once.

Such a write carries a window: a random id, and two stamps between which its version must lie. If its stream breaks or
its node hangs, the client sends a repeat with the same window to another node. The owners then find out whether the
write has happened. See `Window` in store.proto.

This module only decides. Time and randomness are arguments, and `exchange` sends the attempts.
"""

import math
from enum import Enum, auto

from grpc import StatusCode

from ..store.v1 import store_pb2 as pb

# The response header of a stream whose node knows windows. Other nodes would carry out a repeat a second time.
WINDOWS_HEADER = "thrifty-windows"
# How far a window reaches to each side of the estimated time of the ring, in milliseconds.
MARGIN_MS = 1000
# The bits of a stamp below its milliseconds.
COUNTER_BITS = 16
# How long writes get no window after one was refused. Otherwise a ring with an old node would get many of them twice.
REFUSED_PAUSE = 1.0

# A node counts as silent after this multiple of its slowest recent answer, within these bounds.
SILENCE_FACTOR = 2
MIN_SILENCE = 0.15
MAX_SILENCE = 1.0
# An answer counts as recent for one to two such periods.
PERIOD = 1.0
# How often a pipeline with waiting requests calls `Liveness.tick`.
TICK = 0.025

WRITES = ("put", "delete", "increment", "touch")


def is_repeatable(message: pb.PipelinedRequest) -> bool:
    """Whether a request may have a window."""
    if (kind := message.WhichOneof("request")) not in WRITES:
        return False
    options: pb.Options = getattr(message, str(kind)).options
    return options.consistency in (pb.CONSISTENCY_UNSPECIFIED, pb.CONSISTENCY_QUORUM) and not options.fallback_to_one


class Windows:
    """Estimates the clock of a ring from the version of the last write."""

    def __init__(self) -> None:
        self._epoch = 0
        self._reading: tuple[int, float] | None = None  # A stamp, and when it arrived.
        self._paused_until = -math.inf

    def new(self, random_id: int, now: float) -> pb.Window | None:
        """The window for a first attempt that is sent now."""
        if not self._reading or now < self._paused_until:
            return None
        hlc, read_at = self._reading
        elapsed_ms = int((now - read_at) * 1000)
        floor = hlc + (max(0, elapsed_ms - MARGIN_MS) << COUNTER_BITS)
        ceiling = hlc + ((elapsed_ms + MARGIN_MS) << COUNTER_BITS)
        return pb.Window(id=random_id, epoch=self._epoch, floor=floor, ceiling=ceiling)

    def saw_epoch(self, epoch: int) -> None:
        self._epoch = max(self._epoch, epoch)

    def saw_write(self, hlc: int, now: float) -> None:
        self._reading = hlc, now

    def refused(self, now: float) -> None:
        self._reading, self._paused_until = None, now + REFUSED_PAUSE


class Verdict(Enum):
    """What follows from the failure of an attempt with a window."""

    COUNTS = auto()  # The failure is the result, as for a write without a window.
    RESEND = auto()  # Nothing was done. Send the write again at once, without a window.
    REPEAT = auto()  # The write may have happened. Send a repeat, unless another attempt can still answer.
    STOP = auto()  # Send no more repeats. Unless an open attempt brings the result, the outcome is unknown.


def judge(failure: pb.Failure | None, *, is_repeat: bool, was_repeated: bool) -> Verdict:
    """`failure` is None if the attempt has no answer. `was_repeated` says whether any repeat was sent."""
    if failure is None:
        return Verdict.REPEAT
    if not is_repeat and not was_repeated:
        is_refused = failure.reason == pb.REASON_WINDOW_REFUSED and not failure.outcome_unknown
        return Verdict.RESEND if is_refused else Verdict.COUNTS
    if failure.outcome_unknown:
        return Verdict.STOP
    # Only a repeat looks for the other attempts. The first one may have failed because a repeat has changed the key.
    if is_repeat and (failure.condition_not_met or failure.code == StatusCode.FAILED_PRECONDITION.value[0]):
        return Verdict.COUNTS
    return Verdict.REPEAT


class Liveness:
    """Finds out that a node is silent: requests wait, and it has sent nothing for much longer than usual."""

    def __init__(self) -> None:
        self.is_silent = False
        self.needs_ping = False  # A ping tells a slow request from a node that hangs.
        self._quiet = 0.0
        self._counted_at = 0.0
        self._period = 0
        self._slowest = self._slowest_before = 0.0

    def limit(self, now: float) -> float:
        self._advance(now)
        return min(max(MIN_SILENCE, SILENCE_FACTOR * max(self._slowest, self._slowest_before)), MAX_SILENCE)

    def begin(self, now: float) -> None:
        """A request begins to wait, and no other one does."""
        self._quiet, self._counted_at = 0.0, now

    def heard(self, now: float) -> None:
        self.is_silent = self.needs_ping = False
        self.begin(now)

    def answered(self, sent_at: float, now: float) -> None:
        self._advance(now)
        self._slowest = max(self._slowest, now - sent_at)

    def tick(self, now: float) -> None:
        # A late tick means that the client itself was blocked, so it could not have heard the node.
        self._quiet += min(now - self._counted_at, 2 * TICK)
        self._counted_at, limit = now, self.limit(now)
        self.needs_ping |= self._quiet >= limit / 2
        self.is_silent |= self._quiet >= limit

    def _advance(self, now: float) -> None:
        if (period := int(now / PERIOD)) != self._period:
            self._slowest_before = self._slowest if period == self._period + 1 else 0.0
            self._period, self._slowest = period, 0.0
