"""A gRPC channel to one address, and the meaning of its errors."""

from pathlib import Path

import grpc
from grpc import StatusCode

from .._errors import (
    DeniedError,
    ExhaustedError,
    InvalidError,
    NoNodeError,
    RefusedError,
    ThriftyError,
    UnavailableError,
    ValueLostError,
)
from .._requests import MAX_MESSAGE_BYTES
from .._settings import read_tls
from ..group.v1.group_pb2_grpc import GroupServiceStub
from ..location.v1 import location_pb2 as pb
from ..location.v1.location_pb2_grpc import LocationServiceStub
from ..store.v1.store_pb2_grpc import StoreServiceStub

# The time to resolve a name, connect, and fetch the layout.
CONNECT_TIMEOUT = 5.0
# A node that does not answer a ping within this time counts as hanging.
PING_TIMEOUT = 1.5

OPTIONS = (
    ("grpc.use_local_subchannel_pool", 1),  # Otherwise channels would share their connection, and its backoff.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.max_receive_message_length", 2 * MAX_MESSAGE_BYTES),  # The values of a transaction alone may fill a message.
)

# When a node itself answers with one of these codes, it has done nothing.
REFUSALS: dict[StatusCode, type[ThriftyError]] = {
    StatusCode.INVALID_ARGUMENT: InvalidError,
    StatusCode.OUT_OF_RANGE: InvalidError,
    StatusCode.UNAVAILABLE: UnavailableError,
    StatusCode.RESOURCE_EXHAUSTED: ExhaustedError,
    StatusCode.PERMISSION_DENIED: DeniedError,
    StatusCode.UNAUTHENTICATED: DeniedError,
    StatusCode.FAILED_PRECONDITION: RefusedError,
    StatusCode.UNIMPLEMENTED: RefusedError,
    StatusCode.DATA_LOSS: ValueLostError,
}


class Connection:
    """Each connection reads the TLS folder again, so renewed certificates and tokens need no restart."""

    def __init__(self, address: str, tls: Path | None) -> None:
        self.address = address
        if tls:
            credentials, ring = read_tls(tls)
            # The certificate of a node names its ring, and not its address.
            name = ("grpc.ssl_target_name_override", f"node.{ring}.ring.internal")
            self._channel = grpc.aio.secure_channel(f"dns:///{address}", credentials, (*OPTIONS, name))
        else:
            self._channel = grpc.aio.insecure_channel(f"dns:///{address}", OPTIONS)
        self.groups = GroupServiceStub(self._channel)
        self.location = LocationServiceStub(self._channel)
        self.store = StoreServiceStub(self._channel)

    async def layout(self, timeout: float = CONNECT_TIMEOUT) -> pb.Layout:
        return (await self._get_layout(0, timeout)).layout

    async def ping(self) -> pb.GetLayoutResponse:
        """Asks which members have moved or don't answer. The highest epoch keeps the layout out of the response."""
        return await self._get_layout(2**64 - 1, PING_TIMEOUT)

    async def aclose(self) -> None:
        await self._channel.close(None)

    def error_of_read(self, error: grpc.aio.AioRpcError) -> ThriftyError:
        if error.code() == StatusCode.DEADLINE_EXCEEDED:
            return UnavailableError(f"{self.address} does not answer")
        if "Connection refused" in str(error.details()):
            return NoNodeError(f"nothing listens at {self.address}")
        return REFUSALS.get(error.code(), UnavailableError)(f"{self.address}: {error.details()}")

    def error_of_call(self, error: grpc.aio.AioRpcError) -> ThriftyError:
        """The same for a call that follows `layout`, so the node has accepted this connection before."""
        if error.code() == StatusCode.UNAUTHENTICATED:  # The folder may have a newer token by now.
            return UnavailableError(error.details())
        if error.code() == StatusCode.UNIMPLEMENTED and not error.details():
            return RefusedError(f"{self.address} is too old for this call: upgrade all nodes")
        return self.error_of_read(error)

    async def _get_layout(self, have_epoch: int, timeout: float) -> pb.GetLayoutResponse:
        try:
            return await self.location.GetLayout(pb.GetLayoutRequest(have_epoch=have_epoch), timeout=timeout)
        except grpc.aio.AioRpcError as error:
            raise self.error_of_read(error) from None
