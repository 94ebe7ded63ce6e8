"""Checks the caller's arguments, and turns them into messages."""

import re
import secrets
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from types import EllipsisType
from typing import Generic, Literal, TypeAlias, TypeVar

from ._errors import InvalidError
from ._results import Found, Version, Written, found_of, version_of
from .group.v1 import group_pb2
from .store.v1 import store_pb2 as pb

# The limits of a node.
MAX_KEY_BYTES = 4096
MAX_VALUE_BYTES = 1 << 20
MAX_CONTENT_TYPE_BYTES = 255
MAX_SECONDS = 100 * 365 * 86_400
MAX_MESSAGE_BYTES = 4 << 20
# The rest of a message is for the fields around a transaction.
MAX_TRANSACTION_BYTES = MAX_MESSAGE_BYTES - 1024
# The value of a lock begins with an id of 32 bytes and a space.
MAX_LOCK_TEXT_BYTES = MAX_VALUE_BYTES - 33
# The first waiter of a semaphore has a request for each holder.
MAX_HOLDERS = 100

# The defaults and limits of a worker in a group. Its texts are its name, address and labels.
DEFAULT_LEASE = 10
DEFAULT_HANDOVER = 30
MIN_LEASE = 1
MAX_WORKER_SECONDS = 3600
MAX_WEIGHT = 1_000_000
MAX_SHARDS = 4096
MAX_LABELS = 64
MAX_TEXT_BYTES = 2048

Data: TypeAlias = str | bytes | bytearray | memoryview
Duration: TypeAlias = float | timedelta
Consistency: TypeAlias = Literal["one", "quorum", "all"]
# "No condition" is `...` and not None. Otherwise the version of a missing value would make a write unconditional.
IfVersion: TypeAlias = Version | str | EllipsisType
Response: TypeAlias = pb.PipelinedResponse | pb.TransactResult

T_co = TypeVar("T_co", covariant=True)


class Request(ABC, Generic[T_co]):
    """A request, and the key whose owners should get it."""

    key: bytes
    message: pb.PipelinedRequest

    @abstractmethod
    def result(self, response: Response) -> T_co:
        """What the caller gets for this response."""


class Get(Request[Found | None]):
    """An item of a batch, with the arguments of `Client.get`."""

    def __init__(self, key: Data, *, consistency: Consistency = "quorum") -> None:
        self.key = key_of(key)
        self.message = pb.PipelinedRequest(get=pb.GetRequest(key=self.key, options=_options(consistency)))

    def result(self, response: Response) -> Found | None:
        return found_of(self.key, response.get) if response.HasField("get") else None


class Put(Request[Written]):
    """An item of a batch, with the arguments of `Client.put`."""

    def __init__(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        content_type: str = "",
        if_absent: bool = False,
        if_exists: bool = False,
        if_version: IfVersion = ...,
        consistency: Consistency = "quorum",
    ) -> None:
        self.key = key_of(key)
        _check_type("content_type", content_type, str)
        put = pb.PutRequest(
            key=self.key,
            value=_bytes("a value", value, 0, MAX_VALUE_BYTES),
            ttl_ms=_ttl_ms(ttl),
            content_type=_bytes("content_type", content_type, 0, MAX_CONTENT_TYPE_BYTES).decode(),
            condition=_condition(if_version, if_exists, if_absent),
            options=_options(consistency),
        )
        self.message = pb.PipelinedRequest(put=put)

    def result(self, response: Response) -> Written:
        return Written(version_of(response.put.version))


class Delete(Request[Written]):
    """An item of a batch, with the arguments of `Client.delete`."""

    def __init__(
        self, key: Data, *, if_exists: bool = False, if_version: IfVersion = ..., consistency: Consistency = "quorum"
    ) -> None:
        self.key = key_of(key)
        delete = pb.DeleteRequest(
            key=self.key, condition=_condition(if_version, if_exists), options=_options(consistency)
        )
        self.message = pb.PipelinedRequest(delete=delete)

    def result(self, response: Response) -> Written:
        return Written(version_of(response.delete.version))


class Increment(Request[int]):
    def __init__(self, key: Data, by: int, ttl: Duration | None) -> None:
        self.key = key_of(key)
        increment = pb.IncrementRequest(key=self.key, by=_integer("by", by, least=-(2**63)), ttl_ms=_ttl_ms(ttl))
        self.message = pb.PipelinedRequest(increment=increment)

    def result(self, response: Response) -> int:
        return response.increment.value


class Touch(Request[Written]):
    def __init__(self, key: Data, ttl: Duration | None, if_version: IfVersion) -> None:
        self.key = key_of(key)
        touch = pb.TouchRequest(key=self.key, ttl_ms=_ttl_ms(ttl), condition=_condition(if_version))
        self.message = pb.PipelinedRequest(touch=touch)

    def result(self, response: Response) -> Written:
        return Written(version_of(response.touch.version))


class Transact(Request[Sequence[pb.TransactResult]]):
    def __init__(self, conditions: Iterable[pb.KeyCondition], operations: Iterable[Request[object]]) -> None:
        self.message = pb.PipelinedRequest(transact=pb.TransactRequest(conditions=conditions))
        transact = self.message.transact
        for operation in operations:
            kind = str(operation.message.WhichOneof("request"))
            added = getattr(transact.operations.add(), kind)
            added.CopyFrom(getattr(operation.message, kind))
            added.ClearField("options")
        self.key = key_at(transact, 0)
        if (size := transact.ByteSize()) > MAX_TRANSACTION_BYTES:
            raise InvalidError(f"a transaction may have {MAX_TRANSACTION_BYTES:,} bytes, not {size:,}: split it")

    def result(self, response: Response) -> Sequence[pb.TransactResult]:
        assert isinstance(response, pb.PipelinedResponse)
        return response.transact.results


def key_at(transact: pb.TransactRequest, position: int) -> bytes:
    """The key at a position of a transaction. The conditions count from 0, and then the operations."""
    if position < len(transact.conditions):
        return transact.conditions[position].key
    operation = transact.operations[position - len(transact.conditions)]
    return bytes(getattr(operation, str(operation.WhichOneof("operation"))).key)


def is_read(message: pb.PipelinedRequest) -> bool:
    """Whether a request changes nothing, so that it can always be sent again."""
    if message.HasField("transact"):
        return all(operation.HasField("get") for operation in message.transact.operations)
    return message.HasField("get")


def gets_of(keys: Iterable[Data]) -> list[Get]:
    if isinstance(keys, Data) or not isinstance(keys, Iterable):
        raise InvalidError(f'keys must be a list such as ["a", "b"], not {type(keys).__name__}')
    return [Get(key) for key in keys]


def holder_count(holders: int) -> int:
    _check_type("holders", holders, int)
    if not 1 <= holders <= MAX_HOLDERS:
        raise InvalidError(f"a lock has 1 to {MAX_HOLDERS} holders, not {holders}")
    return holders


def lock_text(text: str) -> bytes:
    _check_type("the text of a lock", text, str)
    return _bytes("the text of a lock", text, 0, MAX_LOCK_TEXT_BYTES)


def batch_items(items: Iterable[Get | Put | Delete]) -> list[Get | Put | Delete]:
    _check_type("a batch", items, Iterable)
    items = list(items)
    for item in items:
        _check_type("an item of a batch", item, Get, Put, Delete)
    return items


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """Makes a scan return its keys in the order of their bytes.

    `first` and `last` are the lowest and the highest key, also `backwards`. All keys that have the `delimiter` after
    the prefix become one folder. `after` continues an earlier scan after its last key or folder.
    """

    first: Data = ""
    last: Data = ""
    backwards: bool = False
    delimiter: Data = ""
    after: Data = ""


def _order(order: Order) -> pb.ScanOrder:
    _check_type("order", order, Order)
    _check_type("backwards", order.backwards, bool)
    return pb.ScanOrder(
        first=_bytes("first", order.first, 0, MAX_KEY_BYTES),
        last=_bytes("last", order.last, 0, MAX_KEY_BYTES),
        backwards=order.backwards,
        delimiter=_bytes("a delimiter", order.delimiter, 0, MAX_KEY_BYTES),
    )


def scan_request(
    prefix: Data, keys_only: bool, limit: int | None, order: Order | None, consistency: Consistency
) -> pb.ScanRequest:
    _check_type("keys_only", keys_only, bool)
    return pb.ScanRequest(
        prefix=_bytes("a prefix", prefix, 0, MAX_KEY_BYTES),
        order=None if order is None else _order(order),
        page_token=b"" if order is None else _bytes("after", order.after, 0, MAX_KEY_BYTES),
        keys_only=keys_only,
        knows_large=True,
        limit=0 if limit is None else _integer("limit", limit, least=1),
        options=_options(consistency),
    )


def watch_request(key: Data | None, prefix: Data | None, keys_only: bool, marker: str) -> pb.WatchRequest:
    _check_type("keys_only", keys_only, bool)
    _check_type("marker", marker, str)
    if key is not None and prefix is None:
        return pb.WatchRequest(key=key_of(key), keys_only=keys_only, marker=marker, knows_large=True)
    if prefix is not None and key is None:
        checked = _bytes("a prefix", prefix, 0, MAX_KEY_BYTES)
        return pb.WatchRequest(prefix=checked, keys_only=keys_only, marker=marker, knows_large=True)
    raise InvalidError('a watch needs either a key or a prefix: call watch("a") or watch(prefix="a/")')


def join_request(
    group: str,
    name: str,
    address: str,
    labels: Mapping[str, str] | None,
    weight: int,
    shards: int | None,
    lease: Duration,
    grace: Duration,
    handover: Duration,
) -> group_pb2.Join:
    """Checks a worker as the nodes do, because its timers depend on these settings."""
    labels = {} if labels is None else labels
    _check_type("labels", labels, Mapping)
    texts = [("name", name), ("address", address), *(("a label", text) for label in labels.items() for text in label)]
    size = 0
    for what, text in texts:
        _check_type(what, text, str)
        size += len(_bytes(what, text, 0, MAX_TEXT_BYTES))
        if re.search(r"[\x00-\x1f\x7f-\x9f]", text):
            raise InvalidError(f"{what} can't have control characters, such as line breaks: {text!r:.80}")
    if not name:
        raise InvalidError("a worker needs a name, such as the name of its host or pod")
    if "" in labels:
        raise InvalidError("a label needs a key")
    if len(labels) > MAX_LABELS or size > MAX_TEXT_BYTES:
        raise InvalidError(
            f"a worker has at most {MAX_LABELS} labels, and {MAX_TEXT_BYTES} bytes with its name and address"
        )
    if shards is not None and _integer("shards", shards, 1, MAX_SHARDS).bit_count() != 1:
        raise InvalidError(f"a group can't have {shards} shards: choose a power of two from 1 to {MAX_SHARDS}")
    return group_pb2.Join(
        group=group_name(group),
        id=secrets.randbits(64),
        name=name,
        address=address,
        labels=dict(labels),
        weight=_integer("weight", weight, 1, MAX_WEIGHT),
        shards=shards,
        lease_ms=round(seconds_of("lease", lease, MIN_LEASE, MAX_WORKER_SECONDS) * 1000),
        grace_ms=round(seconds_of("grace", grace, 0, MAX_WORKER_SECONDS) * 1000),
        handover_ms=round(seconds_of("handover", handover, 0, MAX_WORKER_SECONDS) * 1000),
    )


def group_name(group: str) -> str:
    if not isinstance(group, str) or not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,127}", group):
        raise InvalidError(
            "the name of a group has 1 to 128 ASCII letters, digits and the signs - _ . : "
            f"and begins with a letter or a digit, unlike {group!r:.140}"
        )
    return group


def group_key(key: Data) -> bytes:
    """A key that a group divides. It is only hashed, so it may have any length."""
    return _bytes("a key", key, 0, sys.maxsize)


def key_of(key: Data) -> bytes:
    return _bytes("a key", key, 1, MAX_KEY_BYTES)


def seconds_of(name: str, duration: Duration, least: float, most: float = MAX_SECONDS) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if isinstance(seconds, bool) or not isinstance(seconds, int | float):
        raise InvalidError(f"{name} must be a number of seconds or a timedelta, not {duration!r}")
    if not least <= seconds <= most:
        raise InvalidError(f"{name} must be from {least} to {most:,} seconds, not {seconds}")
    return seconds


def _ttl_ms(ttl: Duration | None) -> int | None:
    return None if ttl is None else round(seconds_of("ttl", ttl, least=0.001) * 1000)


def _options(consistency: Consistency) -> pb.Options:
    if consistency not in ("one", "quorum", "all"):
        raise InvalidError(f'consistency must be "one", "quorum" or "all", not {consistency!r}')
    return pb.Options(consistency=pb.Consistency.Value(f"CONSISTENCY_{consistency.upper()}"))


def _condition(if_version: IfVersion, if_exists: bool = False, if_absent: bool = False) -> pb.Condition | None:
    _check_type("if_exists", if_exists, bool)
    _check_type("if_absent", if_absent, bool)
    if if_exists + if_absent + (if_version is not ...) > 1:
        raise InvalidError("a write can have only one condition: choose if_absent, if_exists or if_version")
    if if_version is ...:
        return pb.Condition(exists=if_exists) if if_exists or if_absent else None
    match = re.fullmatch(r'"?([0-9a-f]{1,16})-([0-9a-f]{1,16})"?', str(if_version))
    if not match:
        raise InvalidError(
            f"if_version must be the .version of a result or its text, not {if_version!r:.80}; "
            "for a key without a value, use if_absent=True"
        )
    return pb.Condition(version=pb.Version(hlc=int(match[1], 16), node=int(match[2], 16)))


def _bytes(name: str, data: Data, least: int, most: int) -> bytes:
    if not isinstance(data, Data):
        raise InvalidError(f"{name} must be str or bytes, not {type(data).__name__}: convert it first")
    try:
        data = data.encode() if isinstance(data, str) else bytes(data)
    except UnicodeEncodeError as error:
        raise InvalidError(f"{name} can't be encoded as UTF-8 ({error.reason}): pass bytes") from None
    if not least <= len(data) <= most:
        raise InvalidError(f"{name} must have {least} to {most:,} bytes, not {len(data):,}")
    return data


def _integer(name: str, number: int, least: int, most: int = 2**63 - 1) -> int:
    if isinstance(number, bool) or not isinstance(number, int) or not least <= number <= most:
        raise InvalidError(f"{name} must be an int from {least} to {most}, not {number!r}")
    return number


def _check_type(name: str, value: object, *types: type) -> None:
    if not isinstance(value, types):
        raise InvalidError(f"{name} must be {' or '.join(t.__name__ for t in types)}, not {type(value).__name__}")
