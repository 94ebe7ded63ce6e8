"""What requests return."""

from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Literal

from .store.v1 import store_pb2 as pb


@dataclass(frozen=True, order=True, slots=True)
class Version:
    """Identifies a write. Of two versions of a key, the greater one is newer. `str` formats it as the tools do."""

    hlc: int
    node: int

    def __str__(self) -> str:
        return f"{self.hlc:x}-{self.node:x}"


@dataclass(frozen=True, slots=True)
class Written:
    """The result of a put, delete or touch."""

    version: Version


@dataclass(frozen=True, slots=True)
class Found:
    """A key and its value. With `keys_only`, the value is empty."""

    key: bytes
    value: bytes
    version: Version
    content_type: str
    expires_at: datetime | None

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class Event:
    """What a watch reports. With `marker`, another watch continues after this event.

    - reset: the current values follow. At the next "synced", drop the keys that were not among them.
    - put: `key` has the value in `found`.
    - delete: `key` has no value any more. `expired` is set if the ring still knows that the value has expired.
    - synced: the watch has caught up, after its start or a new connection.
    - interrupted: no node can serve the watch now, because of `reason`. It keeps trying, and "synced" follows.
    """

    type: Literal["reset", "put", "delete", "synced", "interrupted"]
    marker: str = field(repr=False)
    key: bytes = b""
    found: Found | None = None
    expired: bool = False
    reason: str = ""


def version_of(message: pb.Version) -> Version:
    return Version(message.hlc, message.node)


def found_of(key: bytes, message: pb.GetResponse | pb.ScanItem | pb.KeyChange) -> Found:
    expires = message.HasField("expires_at_ms")
    expires_at = datetime.fromtimestamp(message.expires_at_ms / 1000, timezone.utc) if expires else None
    return Found(key, message.value, version_of(message.version), message.content_type, expires_at)
