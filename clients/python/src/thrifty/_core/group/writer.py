"""When a transaction through a shard is sent again, and when it ends. Times are milliseconds.

These are the rules of `crates/core/src/group/writer.rs`, which has their reasons.
"""

from typing import Literal, TypeAlias

# How long a transaction is repeated while the ring is full. Unlike overload, that could keep its caller for ever.
EXHAUSTED_FOR = 10_000

Attempted: TypeAlias = Literal["done", "unknown", "unavailable", "exhausted", "refused"]
Then: TypeAlias = Literal["repeat", "end"]


class Writer:
    def __init__(self) -> None:
        self.sequence = 0  # That of the transaction in progress.
        self._exhausted_at: float | None = None

    def begin(self) -> None:
        """Begins the next transaction."""
        self.sequence += 1
        self._exhausted_at = None

    def attempted(self, attempted: Attempted, now: float) -> Then:
        match attempted:
            case "unknown" | "unavailable":
                return "repeat"
            case "exhausted":
                if self._exhausted_at is None:
                    self._exhausted_at = now
                return "repeat" if now < self._exhausted_at + EXHAUSTED_FOR else "end"
            case "done" | "refused":
                return "end"
