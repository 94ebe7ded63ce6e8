"""One HTTP/2 connection. It never connects again, so all its calls reach the same server.

If a socket ends normally while a stream is open, HAProxy keeps the connection until its timeout. So `close` cancels the
streams first. Where that can't happen, as when the process exits, the socket ends with a TCP reset.
"""

import asyncio
import math
import socket
import struct
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, TypeVar, cast

from google.protobuf.message import Message
from h2 import events
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.exceptions import H2Error, StreamClosedError
from h2.settings import SettingCodes, Settings

from ..._settings import Tls
from ..clock import monotonic
from .call import Call, encoded
from .status import RpcError, StatusCode

# What a node may send ahead of a reader. The connection has room for pings beside a stream that is not read.
STREAM_WINDOW = 4 << 20
CONNECTION_WINDOW = 16 << 20
# Large frames cost less time for each byte.
MAX_FRAME_BYTES = 256 << 10
# The most bytes that wait for a server which doesn't read. That is well above what a pipeline has in progress.
MAX_BUFFERED_BYTES = 64 << 20

# A frame begins with three bytes for its length, one for its type, one for flags, and four for its stream.
FRAME_HEADER_BYTES = 9
DATA = 0
GOAWAY = 7

# The value of SO_LINGER: whether it is on, and its seconds.
LINGER = struct.Struct("HH" if sys.platform == "win32" else "ii")

T = TypeVar("T", bound=Message)


class Channel(asyncio.Protocol):
    def __init__(self, address: str, tls: Tls | None) -> None:
        self.on_goaway: Callable[[], None] = lambda: None  # The calls go on, but there can be no new ones.
        self.on_heard: Callable[[], None] = lambda: None  # Bytes of an answer have arrived.
        self._headers = [
            (":method", "POST"),
            (":scheme", "https" if tls else "http"),
            (":authority", tls.host if tls else address),
            ("te", "trailers"),
            ("content-type", "application/grpc"),
            *([("authorization", f"Bearer {tls.token}")] if tls and tls.token else []),
        ]
        self._h2 = _new_connection()
        self._calls: dict[int, Call[Any]] = {}
        self._queued: dict[Call[Any], None] = {}  # The calls beyond the server's limit of streams, in their order.
        self._received = bytearray()
        self._heard_at = -math.inf
        self._transport: asyncio.Transport | None = None
        self._handshake_ended = asyncio.Event()
        self._why_ended = ""  # Why there can be no new calls.

    @property
    def is_open(self) -> bool:
        """It turns false a turn of the event loop before the calls end."""
        return self._transport is not None and _is_open(self._transport)

    @property
    def is_downloading(self) -> bool:
        """Whether a message has arrived only in part, provided that the readers have taken all whole ones."""
        return bool(self._received) or any(call.has_unread_bytes for call in self._calls.values())

    async def handshake(self) -> None:
        """Waits for the server's settings. A process that hangs accepts connections, but doesn't send these."""
        await self._handshake_ended.wait()
        if self._why_ended:
            raise RpcError(StatusCode.UNAVAILABLE, self._why_ended)

    def call(
        self, path: str, response: type[T], request: Message | None = None, metadata: Iterable[tuple[str, str]] = ()
    ) -> Call[T]:
        """Without `request`, the caller writes a stream of them."""
        call = Call([(":path", path), *self._headers, *metadata], response, self._flush)
        if request is not None:
            call.unsent, call.ends_after_unsent = encoded(request), True
        if self._why_ended:
            call.end(StatusCode.UNAVAILABLE, self._why_ended)
        else:
            self._queued[call] = None
            self._flush()
        return call

    async def unary(
        self,
        path: str,
        response: type[T],
        request: Message,
        timeout: float,
        *,
        metadata: Iterable[tuple[str, str]] = (),
        is_probe: bool = False,
    ) -> T:
        """A probe tests whether the node hangs. So its timeout starts again whenever bytes of any answer arrive."""
        timer: asyncio.TimerHandle

        def expire() -> None:
            nonlocal timer
            if is_probe and (left := self._heard_at + timeout - monotonic()) > 0:
                timer = asyncio.get_running_loop().call_later(left, expire)
            else:
                call.end(StatusCode.DEADLINE_EXCEEDED, "no answer")

        timeout_ms = max(1, math.ceil(timeout * 1000))
        call = self.call(path, response, request, [*metadata, ("grpc-timeout", f"{timeout_ms}m")])
        timer = asyncio.get_running_loop().call_later(timeout, expire)
        try:
            answer = await anext(call, None)
            if answer is None or await anext(call, None) is not None:
                raise RpcError(StatusCode.INTERNAL, "the call did not have exactly one answer")
            return answer
        finally:
            timer.cancel()
            call.cancel()

    def close(self, why: str = "the connection was closed") -> None:
        if transport := self._transport:
            self._transport = None
            self._cancel_streams(transport)
            transport.abort()  # `close` would wait for a node that hangs.
        self._end_calls_after(0, self._why_ended or why)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        _end_with_reset(transport, True)
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        if self._transport and self._transport.is_closing():
            self._transport = None  # asyncio may end it a second time if it is aborted now.
        self.close(f"the connection has ended: {error}" if error else "the connection has ended")

    def data_received(self, data: bytes) -> None:
        received = self._received
        received += data
        while self._transport and len(received) >= FRAME_HEADER_BYTES:
            end = FRAME_HEADER_BYTES + int.from_bytes(received[:3], "big")
            # A proxy sends frames of other types by itself, also while its node hangs.
            if received[3] == DATA:
                self._heard(int.from_bytes(received[5:FRAME_HEADER_BYTES], "big"))
            if end > FRAME_HEADER_BYTES + MAX_FRAME_BYTES:
                self.close("the answer is not HTTP/2: check the port, and whether it needs TLS")
            elif len(received) < end:
                break
            else:
                self._receive(bytes(memoryview(received)[:end]))
                del received[:end]
        self._flush()

    def _heard(self, stream_id: int) -> None:
        self._heard_at = monotonic()
        if call := self._calls.get(stream_id):
            call.heard_at = self._heard_at
        self.on_heard()

    def _receive(self, frame: bytes) -> None:
        # At a GOAWAY, h2 would end all streams at once. But a node that stops still answers on them.
        if frame[3] == GOAWAY:
            body = frame[FRAME_HEADER_BYTES:]
            last, reason = int.from_bytes(body[:4], "big"), body[8:].decode(errors="replace")
            self._end_calls_after(last, reason or "the server ends the connection")
            self.on_goaway()
            return
        try:
            for event in self._h2.receive_data(frame):
                self._handle(event)
        except H2Error as error:
            self.close(f"the answer breaks the rules of HTTP/2: {error}")

    def _handle(self, event: events.Event) -> None:
        call = self._calls.get(getattr(event, "stream_id", 0))
        match event:
            case events.DataReceived() if call:
                call.got_data(event.data, event.flow_controlled_length)
            case events.ResponseReceived() if call:
                call.got_headers(_decoded(event.headers))
            case events.TrailersReceived() if call:
                call.got_trailers(_decoded(event.headers))
            case events.StreamEnded() | events.StreamReset() if call:
                call.end(StatusCode.UNAVAILABLE, "the stream was cut")
            case events.WindowUpdated() | events.RemoteSettingsChanged():
                self._handshake_ended.set()
                self._flush(*(call for call in self._calls.values() if call.unsent))

    def _cancel_streams(self, transport: asyncio.Transport) -> None:
        if not _is_open(transport):
            return
        with suppress(H2Error):  # After a protocol error, h2 sends no more frames.
            for stream in self._calls:
                with suppress(StreamClosedError):
                    self._h2.reset_stream(stream, ErrorCodes.CANCEL)
            transport.write(self._h2.data_to_send())
            if _is_open(transport) and not transport.get_write_buffer_size():
                _end_with_reset(transport, False)

    def _end_calls_after(self, stream_id: int, why: str) -> None:
        self._why_ended = why
        self._handshake_ended.set()
        for call in [*self._queued, *(call for call in self._calls.values() if call.stream_id > stream_id)]:
            call.end(StatusCode.UNAVAILABLE, why)

    def _flush(self, *calls: Call[Any]) -> None:
        """Sends what these calls have for the server, and begins queued calls, as far as the server allows."""
        if not self._transport or not _is_open(self._transport):
            return
        for call in calls:
            if call.stream_id in self._calls:
                self._advance(call)
            elif call.done():
                self._queued.pop(call, None)
        while self._queued and not self._why_ended:
            if len(self._calls) >= self._h2.remote_settings.max_concurrent_streams:
                break
            self._begin(next(iter(self._queued)))
        if data := self._h2.data_to_send():
            self._transport.write(data)
            if self._transport.get_write_buffer_size() > MAX_BUFFERED_BYTES:
                self.close("the server does not read")

    def _begin(self, call: Call[Any]) -> None:
        del self._queued[call]
        call.stream_id = self._h2.get_next_available_stream_id()
        self._calls[call.stream_id] = call
        self._h2.send_headers(call.stream_id, call.request_headers)
        self._advance(call)
        if call.stream_id == H2Connection.HIGHEST_ALLOWED_STREAM_ID:
            self._end_calls_after(call.stream_id, "the connection has used all its streams")

    def _advance(self, call: Call[Any]) -> None:
        h2, stream = self._h2, call.stream_id
        if call.unacknowledged and (call.wants_data or call.done()):
            h2.acknowledge_received_data(call.unacknowledged, stream)
            call.unacknowledged = 0
        if call.done():
            del self._calls[stream]
            with suppress(StreamClosedError):
                h2.reset_stream(stream, ErrorCodes.CANCEL)
            return
        while call.unsent:
            if (size := min(h2.local_flow_control_window(stream), h2.max_outbound_frame_size)) <= 0:
                return
            h2.send_data(stream, bytes(call.unsent[:size]))
            call.unsent = call.unsent[size:]
        call.was_sent.set()
        if call.ends_after_unsent:
            call.ends_after_unsent = False
            h2.end_stream(stream)


def _new_connection() -> H2Connection:
    # nginx sends whatever `add_header` says, even `Connection: keep-alive`, which HTTP/2 forbids. That is harmless
    # here, because the client passes no header on. h2 limits the size of the headers without this validation, too.
    h2 = H2Connection(H2Configuration(validate_outbound_headers=False, validate_inbound_headers=False))
    h2.local_settings = Settings(
        initial_values={
            SettingCodes.ENABLE_PUSH: 0,
            SettingCodes.INITIAL_WINDOW_SIZE: STREAM_WINDOW,
            SettingCodes.MAX_FRAME_SIZE: MAX_FRAME_BYTES,
        }
    )
    h2.max_inbound_frame_size = MAX_FRAME_BYTES
    h2.initiate_connection()
    h2.increment_flow_control_window(CONNECTION_WINDOW)
    return h2


def _is_open(transport: asyncio.BaseTransport) -> bool:
    """In Python 3.10, a TLS transport that has lost its socket does not count as closing."""
    return not transport.is_closing() and transport.get_extra_info("socket") is not None


def _end_with_reset(transport: asyncio.BaseTransport, is_on: bool) -> None:
    with suppress(OSError):  # Some systems refuse options once the server has disconnected.
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, LINGER.pack(is_on, 0))


def _decoded(headers: Iterable[tuple[bytes, bytes]]) -> dict[str, str]:
    return {name.decode("latin-1"): value.decode("latin-1").strip(" \t") for name, value in headers}
