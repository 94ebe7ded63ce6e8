"""The errors for nodes before version 0.7.0, which this client does not support.

A node does not tell a client its version. So the client refuses a node whose pipelines take no windows.
"""

from .._errors import RefusedError, UnavailableError


class OldNodeError(UnavailableError):
    """A request was not sent to this node, because it is too old. Another member may carry it out."""

    def __init__(self, address: str) -> None:
        super().__init__(str(too_old(address)))
        self.address = address


def too_old(node: str) -> RefusedError:
    return RefusedError(f"{node} is older than thrifty 0.7.0, so nothing was done: upgrade the ring to 0.7.0 first")
