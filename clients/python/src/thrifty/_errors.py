"""Why a request failed. Only after an `OutcomeUnknownError` may it have changed anything."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ._results import Owner, Version


class ThriftyError(Exception):
    """The base of all errors of this package."""


class InvalidError(ThriftyError, ValueError):
    """The request is invalid. Nothing was done, and trying again won't help."""


class UnavailableError(ThriftyError):
    """The ring can't carry out the request now. Nothing was done. Try again later."""


class NoNodeError(UnavailableError):
    """No node can be reached. Nothing was done. Start a node, or correct the addresses."""


class OtherRingError(NoNodeError):
    """The nodes that answer belong to another ring than before, as after a restore. Only a new client can use that."""


class ExhaustedError(UnavailableError):
    """The ring is overloaded or full. Nothing was done. Try again after a pause."""


class OutcomeUnknownError(ThriftyError):
    """A write may have been carried out or not.

    Once its timeout has passed, a read shows whether a conditional write, an increment, a touch or a transaction has
    happened. A plain put or delete may still take effect later.
    """


class ConditionNotMetError(ThriftyError):
    """A condition on `key` does not hold. Nothing was done. `version` is that of the key's value, if it has one."""

    def __init__(self, message: str, version: Version | None = None, key: bytes | None = None) -> None:
        super().__init__(message)
        self.version = version
        self.key = key


class LockLostError(ThriftyError):
    """This client no longer holds a lock or a shard. A write that required it was not done, and a retry won't help."""


class CleanupError(ThriftyError):
    """A worker's `run` has failed while its shard was handed over, so the state of that shard may not be saved."""


class NotMine(ThriftyError):
    """This worker does not hold the shard of a key now. `owner` does; it is None while the shard moves."""

    def __init__(self, message: str, owner: Owner | None = None) -> None:
        super().__init__(message)
        self.owner = owner


class DeniedError(ThriftyError):
    """This program has no right to do this. Nothing was done."""


class RefusedError(ThriftyError):
    """The ring refused the request for another reason, which the message gives. Nothing was done."""


class ValueLostError(RefusedError):
    """The value was damaged on a disk, and no owner that is up has a good copy. A put or a delete of the key works."""
