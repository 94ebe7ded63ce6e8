"""One gRPC call: it turns messages into bytes and back. Its channel carries the bytes."""

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar
from urllib.parse import unquote

from google.protobuf.message import DecodeError, Message

from ..._requests import MAX_MESSAGE_BYTES
from .status import RpcError, StatusCode

# The values of a transaction alone may fill a message.
MAX_RECEIVED_BYTES = 2 * MAX_MESSAGE_BYTES
# Before each message, one byte says whether it is compressed, and four have its length.
PREFIX_BYTES = 5

GRPC_CODES = {str(code.value): code for code in StatusCode}
# What the answer of a proxy means, if it has no status of gRPC.
HTTP_CODES = {"401": StatusCode.UNAUTHENTICATED, "403": StatusCode.PERMISSION_DENIED, "404": StatusCode.UNIMPLEMENTED}

T = TypeVar("T", bound=Message)


class Call(Generic[T]):
    """A call has one reader and one writer. Messages that have arrived can still be read after it has failed."""

    def __init__(self, headers: list[tuple[str, str]], response: type[T], flush: Callable[["Call[T]"], None]) -> None:
        """`flush` makes the channel act on the public fields."""
        self.stream_id = 0  # 0 while it waits for a stream.
        self.request_headers = headers
        self.unsent = memoryview(b"")
        self.ends_after_unsent = False
        self.was_sent = asyncio.Event()
        self.unacknowledged = 0  # The received bytes that still count against the windows.
        self.heard_at = -math.inf  # When the last bytes of its answer arrived.
        self._flush = flush
        self._response = response
        self._headers: dict[str, str] | None = None
        self._received = bytearray()
        self._status: tuple[int, str] | None = None
        self._trailers: dict[str, str] = {}
        self._readable = asyncio.Event()
        self._take: Callable[[T], None] | None = None

    def done(self) -> bool:
        return self._status is not None

    def cancel(self) -> None:
        self.end(StatusCode.CANCELLED, "the call was cancelled")

    def end(self, code: int, details: str) -> None:
        if not self._status:
            self._status = code, details
            self._readable.set()
            self.was_sent.set()
            self._flush(self)

    async def write(self, message: Message) -> None:
        """Returns when the windows have let the message pass, or the call has ended."""
        if self._status:
            raise RpcError(*self._status)
        self.begin_write(message)
        await self.was_sent.wait()

    def begin_write(self, message: Message) -> None:
        """The call must be open, and the last message must have been sent."""
        self.was_sent.clear()
        self.unsent = encoded(message)
        self._flush(self)

    def done_writing(self) -> None:
        self.ends_after_unsent = True
        self._flush(self)

    async def initial_metadata(self) -> dict[str, str]:
        while self._headers is None:
            if self._status:
                raise RpcError(*self._status)
            self._readable.clear()
            await self._readable.wait()
        return self._headers

    @property
    def wants_data(self) -> bool:
        """Otherwise the reader is behind, and the node has to wait for it."""
        return not self._readable.is_set()

    @property
    def has_unread_bytes(self) -> bool:
        return bool(self._received)

    def __aiter__(self) -> "Call[T]":
        return self

    async def __anext__(self) -> T:
        while (message := self._take_message()) is None:
            if self._status:
                if self._status[0] != StatusCode.OK:
                    raise RpcError(*self._status, self._trailers)
                raise self._fail("the call has ended inside a message") if self._received else StopAsyncIteration
            self._readable.clear()
            self._flush(self)
            await self._readable.wait()
        return message

    async def follow(self, take: Callable[[T], None]) -> None:
        """Gives each message to `take` as it arrives, without a turn of the event loop. Returns at the end."""
        self._take = take
        async for message in self:
            take(message)

    def got_headers(self, headers: dict[str, str]) -> None:
        if ":status" not in headers:
            self.end(StatusCode.UNAVAILABLE, "the answer breaks the rules of HTTP/2: it has no status")
        elif "grpc-status" in headers:
            self.got_trailers(headers)
        elif (status := headers[":status"]) != "200":
            self.end(HTTP_CODES.get(status, StatusCode.UNAVAILABLE), f"the answer has the HTTP status {status}")
        elif not headers.get("content-type", "").startswith("application/grpc"):
            self.end(StatusCode.UNAVAILABLE, "the answer is not gRPC: check the port")
        else:
            self._headers = headers
            self._readable.set()

    def got_data(self, data: bytes, window_bytes: int) -> None:
        self._received += data
        self.unacknowledged += window_bytes
        if not self._take:
            self._readable.set()
            return
        with suppress(RpcError):  # It has ended the call, so `follow` raises it.
            while (message := self._take_message()) is not None:
                self._take(message)
        self._flush(self)

    def got_trailers(self, trailers: dict[str, str]) -> None:
        self._trailers = trailers
        code = GRPC_CODES.get(trailers.get("grpc-status", ""), StatusCode.UNKNOWN)
        self.end(code, unquote(trailers.get("grpc-message", "")))

    def _take_message(self) -> T | None:
        received = self._received
        if len(received) < PREFIX_BYTES:
            return None
        end = PREFIX_BYTES + int.from_bytes(received[1:PREFIX_BYTES], "big")
        if received[0] or end > MAX_RECEIVED_BYTES:
            raise self._fail("the answer is compressed" if received[0] else "the answer is too large")
        if len(received) < end:
            return None
        body = bytes(memoryview(received)[PREFIX_BYTES:end])
        del received[:end]
        try:
            return self._response.FromString(body)
        except DecodeError as error:
            raise self._fail(f"the answer is damaged: {error}") from None

    def _fail(self, why: str) -> RpcError:
        self.end(StatusCode.INTERNAL, why)
        return RpcError(StatusCode.INTERNAL, why)


def encoded(message: Message) -> memoryview:
    body = message.SerializeToString()
    return memoryview(len(body).to_bytes(PREFIX_BYTES, "big") + body)
