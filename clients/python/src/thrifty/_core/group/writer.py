"""When a transaction through a shard is sent again, and when it ends. Times are milliseconds.

These are the rules of `crates/core/src/group/writer.rs`, which has their reasons.
"""

from enum import Enum, auto
from typing import Literal, TypeAlias

# How long a transaction is repeated while the ring is overloaded or full. A full ring would keep its caller for ever.
EXHAUSTED_FOR = 10_000

Attempted: TypeAlias = Literal["done", "unknown", "unavailable", "exhausted", "invalid", "refused"]
Then: TypeAlias = Literal["repeat", "drop_number", "end"]


class _Mode(Enum):
    NUMBERED = auto()
    OLD_NODE = auto()
    FULL_DISK = auto()


class Writer:
    def __init__(self, timeout: float) -> None:
        self._timeout = timeout
        self._sequence = -1
        self._open_until: float = 0  # Until when an attempt of unknown outcome may take effect.
        self.begin(only_deletes=False)

    def begin(self, only_deletes: bool) -> None:
        """Begins the next transaction."""
        self._sequence += 1
        self._mode = _Mode.NUMBERED
        self._only_deletes = only_deletes
        self._was_unknown = False
        self._exhausted_at: float | None = None
        self.earlier_until = self._open_until  # No attempt without a number is made before this.

    @property
    def sequence(self) -> int | None:
        """That of the next attempt's number, if it has one."""
        return self._sequence if self._mode == _Mode.NUMBERED else None

    @property
    def ends_at(self) -> float:
        """Not before this do the callers get the result, and does the next transaction begin."""
        return 0 if self._mode == _Mode.NUMBERED else self._open_until

    def attempted(self, attempted: Attempted, now: float) -> Then:
        match attempted, self._mode:
            case "done", _Mode.NUMBERED:
                self._open_until = 0
            case "unknown", mode:
                self._open_until, self._was_unknown = now + self._timeout, True
                return "end" if mode == _Mode.FULL_DISK else "repeat"
            case "invalid", _Mode.NUMBERED:
                self._mode = _Mode.OLD_NODE
                return "drop_number"
            case "exhausted", _Mode.NUMBERED if self._only_deletes and not self._was_unknown:
                self._mode = _Mode.FULL_DISK
                return "drop_number"
            case "exhausted", _:
                self._exhausted_at = now if self._exhausted_at is None else self._exhausted_at
                return "repeat" if now < self._exhausted_at + EXHAUSTED_FOR else "end"
            case "unavailable", _:
                return "repeat"
        return "end"
