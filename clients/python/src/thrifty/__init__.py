"""The client of thrifty, a distributed key-value store.

>>> client = Client()
>>> written = client.put("a", "apple")
>>> client.get("a").value
b'apple'

PYTEST_DONT_REWRITE: without this word, pytest warns if a program imports this package before it calls `pytest.main`.
"""

from ._async import AsyncClient, AsyncGroup, AsyncLock, AsyncRouter, AsyncShard, AsyncStream, AsyncTransaction
from ._base import Held
from ._errors import (
    CleanupError,
    ConditionNotMetError,
    DeniedError,
    ExhaustedError,
    InvalidError,
    LockLostError,
    NoNodeError,
    NotMine,
    OutcomeUnknownError,
    RefusedError,
    ThriftyError,
    UnavailableError,
    ValueLostError,
)
from ._requests import Consistency, Delete, Get, Order, Put
from ._results import (
    DeleteEvent,
    Event,
    Found,
    InterruptedEvent,
    LargeEvent,
    LockHolder,
    Owner,
    PutEvent,
    ResetEvent,
    SyncedEvent,
    Value,
    Version,
    Worker,
    Written,
)
from ._sync import Client, Group, Lock, Router, Shard, Stream, Transaction
from ._version import __version__

__all__ = [
    "AsyncClient",
    "AsyncGroup",
    "AsyncLock",
    "AsyncRouter",
    "AsyncShard",
    "AsyncStream",
    "AsyncTransaction",
    "CleanupError",
    "Client",
    "ConditionNotMetError",
    "Consistency",
    "Delete",
    "DeleteEvent",
    "DeniedError",
    "Event",
    "ExhaustedError",
    "Found",
    "Get",
    "Group",
    "Held",
    "InterruptedEvent",
    "InvalidError",
    "LargeEvent",
    "Lock",
    "LockHolder",
    "LockLostError",
    "NoNodeError",
    "NotMine",
    "Order",
    "OutcomeUnknownError",
    "Owner",
    "Put",
    "PutEvent",
    "RefusedError",
    "ResetEvent",
    "Router",
    "Shard",
    "Stream",
    "SyncedEvent",
    "ThriftyError",
    "Transaction",
    "UnavailableError",
    "Value",
    "ValueLostError",
    "Version",
    "Worker",
    "Written",
    "__version__",
]
