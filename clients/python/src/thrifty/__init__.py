"""The client of thrifty, a distributed key-value store.

>>> client = Client()
>>> written = client.put("a", "apple")
>>> client.get("a").value
b'apple'
"""

from ._async import AsyncClient, AsyncLock, AsyncStream, AsyncTransaction
from ._errors import (
    ConditionNotMetError,
    DeniedError,
    ExhaustedError,
    InvalidError,
    LockLostError,
    NoNodeError,
    OutcomeUnknownError,
    RefusedError,
    ThriftyError,
    UnavailableError,
    ValueLostError,
)
from ._requests import Consistency, Delete, Get, Put
from ._results import (
    DeleteEvent,
    Event,
    Found,
    InterruptedEvent,
    LockHolder,
    PutEvent,
    ResetEvent,
    SyncedEvent,
    Value,
    Version,
    Written,
)
from ._sync import Client, Lock, Stream, Transaction
from ._version import __version__

__all__ = [
    "AsyncClient",
    "AsyncLock",
    "AsyncStream",
    "AsyncTransaction",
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
    "InterruptedEvent",
    "InvalidError",
    "Lock",
    "LockHolder",
    "LockLostError",
    "NoNodeError",
    "OutcomeUnknownError",
    "Put",
    "PutEvent",
    "RefusedError",
    "ResetEvent",
    "Stream",
    "SyncedEvent",
    "ThriftyError",
    "Transaction",
    "UnavailableError",
    "Value",
    "ValueLostError",
    "Version",
    "Written",
    "__version__",
]
