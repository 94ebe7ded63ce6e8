"""Puts that wait for their turn. Each is a call of its own, because a pipeline takes a late answer for a hang."""

from .._errors import ConditionNotMetError, ThriftyError
from ..store.v1 import store_pb2 as pb
from .clock import monotonic
from .connection import Connection
from .pipeline import NotYetError, in_doubt
from .ring import Ring
from .rpc.status import RpcError, StatusCode

# How much longer than the client's timeout such a call may take. A node lets it wait for two minutes, as long as the
# client pings it. The pings also show whether the node hangs.
WAIT = 130.0
# The most of them on one connection. They take half of its streams.
MAX_WAITS = 256

# Only a node sends these codes, and it has done nothing then.
REFUSALS = (
    StatusCode.INVALID_ARGUMENT,
    StatusCode.PERMISSION_DENIED,
    StatusCode.RESOURCE_EXHAUSTED,
    StatusCode.UNAUTHENTICATED,
)


async def put_in_turn(ring: Ring, put: pb.PutRequest, failed: set[str]) -> pb.PutResponse:
    """Sends a put that waits. It avoids the addresses in `failed`, and adds that of a node which doesn't answer."""
    while ring.waits >= MAX_WAITS:
        ring = ring.for_renewals()
    ring.waits += 1
    try:
        node = await ring.choose(ring.view.owners(put.key), failed, monotonic() + ring.timeout)
        failed.clear()
        connection = node.connection
        try:
            with node.keep_alive():
                return await connection.put_in_turn(put, ring.timeout + WAIT)
        except RpcError as error:
            if error.code != StatusCode.FAILED_PRECONDITION:
                failed.add(node.address)
                node.check()
            raise _error_of(connection, put, error) from None
    finally:
        ring.waits -= 1


def _error_of(connection: Connection, put: pb.PutRequest, error: RpcError) -> ThriftyError:
    if (ticket := error.trailers.get("thrifty-ticket", "")).isdecimal():
        return NotYetError(error.details, int(ticket), "thrifty-never-expires" in error.trailers)
    if error.code == StatusCode.FAILED_PRECONDITION:
        return ConditionNotMetError(error.details, key=put.key)
    if error.code in REFUSALS:
        return connection.error_of_call(error)
    return in_doubt(pb.PipelinedRequest(put=put), f"{connection.address}: {error.details}")
