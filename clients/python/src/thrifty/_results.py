"""What requests return."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime, timezone
from typing import Literal, NoReturn

from ._errors import RefusedError
from .store.v1 import store_pb2 as pb

# The content type of a folder. No stored value can have it.
FOLDER = "x-thrifty-e6015909b65650bfe1dc58a7/folder"

# How the content type of a collection begins that is too large for one value.
LARGE = "x-thrifty-e6015909b65650bfe1dc58a7/large-"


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

    @property
    def is_folder(self) -> bool:
        """Whether a scan with a delimiter has folded keys into this one. It has no value, and its version is 0."""
        return self.content_type == FOLDER

    @property
    def is_large_collection(self) -> bool:
        """Whether this is a hash, set, list or stream that is too large for one value. Reading `value` then raises."""
        return self.content_type.startswith(LARGE)


@dataclass(frozen=True, slots=True)
class LargeCollection(Found):
    """A key of a scan whose collection is too large for one value. Its `value` is never set."""

    value: bytes = field(init=False, repr=False, compare=False)

    def __getattr__(self, name: str) -> NoReturn:
        if name != "value":
            raise AttributeError(name)
        raise RefusedError(
            f"the key {self.key!r} has a collection of more than 1 MiB, which is too large for one value: "
            "check is_large_collection, and read it with a client of Redis"
        )


@dataclass(frozen=True, slots=True)
class Value:
    """A key and its value, as a transaction sees them. It has no version, because a write gets one only at the commit.

    For the same reason, `expires_at` is an estimate if the transaction has set it.
    """

    key: bytes
    value: bytes
    content_type: str
    expires_at: datetime | None

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()


@dataclass(frozen=True, slots=True)
class LockHolder:
    """The text that the holder of a lock gave, which may be empty, and when the lock expires unless it is renewed."""

    text: str
    expires_at: datetime


@dataclass(frozen=True, slots=True)
class Worker:
    """A worker of a group, or an instance of a service, as it has described itself."""

    name: str
    address: str
    labels: Mapping[str, str] = field(hash=False)
    weight: int


@dataclass(frozen=True, slots=True)
class Owner:
    """The worker that holds a shard, the number of that shard, and the worker's token for it."""

    name: str
    address: str
    labels: Mapping[str, str] = field(hash=False)
    shard: int
    token: int


@dataclass(frozen=True, slots=True)
class ResetEvent:
    """The current values follow. At the next "synced", drop the keys that were not among them."""

    marker: str = field(repr=False)
    type: Literal["reset"] = "reset"


@dataclass(frozen=True, slots=True)
class PutEvent:
    """`key` has the value in `found`."""

    marker: str = field(repr=False)
    key: bytes
    found: Found
    type: Literal["put"] = "put"


@dataclass(frozen=True, slots=True)
class LargeEvent:
    """`key` has a hash, set, list or stream that is too large for one value. Its last value no longer counts."""

    marker: str = field(repr=False)
    key: bytes
    version: Version
    type: Literal["large"] = "large"


@dataclass(frozen=True, slots=True)
class DeleteEvent:
    """`key` has no value any more. `expired` is set if the ring still knows that the value has expired."""

    marker: str = field(repr=False)
    key: bytes
    expired: bool
    type: Literal["delete"] = "delete"


@dataclass(frozen=True, slots=True)
class SyncedEvent:
    """The watch has caught up, after its start or a new connection."""

    marker: str = field(repr=False)
    type: Literal["synced"] = "synced"


@dataclass(frozen=True, slots=True)
class InterruptedEvent:
    """No node can serve the watch now, because of `reason`. It keeps trying, and "synced" follows."""

    marker: str = field(repr=False)
    reason: str
    type: Literal["interrupted"] = "interrupted"


# What a watch reports. With `marker`, another watch continues after this event.
Event = ResetEvent | PutEvent | LargeEvent | DeleteEvent | SyncedEvent | InterruptedEvent


def version_of(message: pb.Version) -> Version:
    return Version(message.hlc, message.node)


def found_of(key: bytes, message: pb.GetResponse | pb.ScanItem | pb.KeyChange) -> Found:
    expires = message.HasField("expires_at_ms")
    expires_at = datetime.fromtimestamp(message.expires_at_ms / 1000, timezone.utc) if expires else None
    content_type = FOLDER if isinstance(message, pb.ScanItem) and message.folder else message.content_type
    if content_type.startswith(LARGE):
        return LargeCollection(key, version_of(message.version), content_type, expires_at)
    return Found(key, message.value, version_of(message.version), content_type, expires_at)
