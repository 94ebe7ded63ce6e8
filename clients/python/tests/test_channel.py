"""The gRPC channel, against a server that sends whatever a test gives it."""

import asyncio
import functools
import random
import socket
from contextlib import closing, suppress

import pytest
from hpack import Encoder
from hyperframe import frame as frames
from rings import TIMEOUT

from thrifty._core import thread
from thrifty._core.clock import monotonic
from thrifty._core.rpc import channel as channels
from thrifty._core.rpc.call import encoded
from thrifty._core.rpc.dial import dial
from thrifty._core.rpc.names import resolve
from thrifty._core.rpc.status import RpcError, StatusCode
from thrifty.store.v1.store_pb2 import GetResponse as Message

APPLE = Message(value=b"apple")
BODY = bytes(encoded(APPLE))


def headers(fields, *flags, stream=1):
    block = Encoder().encode([(name, text, True) for name, text in fields.items()])
    return frames.HeadersFrame(stream, block, flags=["END_HEADERS", *flags]).serialize()


def head(stream=1):
    return headers({":status": "200", "content-type": "application/grpc"}, stream=stream)


def data(body, *flags, stream=1):
    return frames.DataFrame(stream, body, flags=flags).serialize()


def status(code="0", message="", stream=1):
    return headers({"grpc-status": code, "grpc-message": message}, "END_STREAM", stream=stream)


def answer(stream=1):
    return head(stream) + data(BODY, stream=stream) + status(stream=stream)


def settings(**values):
    codes = {getattr(frames.SettingsFrame, name): number for name, number in values.items()}
    return frames.SettingsFrame(0, codes).serialize()


class Server(asyncio.Transport):
    """Stands for the socket, so a test knows that the channel has seen all that it has sent."""

    def __init__(self, **values):
        super().__init__({"socket": self})
        self.is_aborted, self.unread = False, bytearray()
        self.takes_all = self.ends_with_reset = False
        self.channel = channels.Channel("server:1", None)
        self.send = self.channel.data_received
        self.channel.connection_made(self)
        self.send(settings(**values))
        self.unread.clear()

    def write(self, data):
        assert not self.is_aborted
        self.unread += data

    def setsockopt(self, level, option, value):
        assert (level, option) == (socket.SOL_SOCKET, socket.SO_LINGER)
        self.ends_with_reset = channels.LINGER.unpack(value) == (1, 0)

    def abort(self):
        self.is_aborted = True

    def is_closing(self):
        return self.is_aborted

    def get_write_buffer_size(self):
        return 0 if self.takes_all else len(self.unread)

    def read(self, kind):
        """Takes all frames, and returns those of one kind."""
        found, rest, self.unread = [], memoryview(self.unread), bytearray()
        while rest:
            frame, length = frames.Frame.parse_frame_header(rest[:9])
            frame.parse_body(rest[9 : 9 + length])
            found, rest = [*found, frame], rest[9 + length :]
        return [frame for frame in found if isinstance(frame, kind)]

    async def asked(self, timeout=TIMEOUT):
        asking = asyncio.create_task(self.channel.unary("/call", Message, APPLE, timeout))
        await asyncio.sleep(0)
        return asking


def in_loop(test):
    @functools.wraps(test)
    def run(**arguments):
        thread.run(test(**arguments))

    return run


async def failure(call):
    (error,) = await asyncio.gather(call, return_exceptions=True)
    assert isinstance(error, RpcError), error
    return f"{StatusCode(error.code).name}: {error.details}"


WRONG_ANSWERS = [
    (head() + status("7", "gr%C3%BCn %zz"), "PERMISSION_DENIED: grün %zz"),
    (headers({":status": "200", "grpc-status": "5"}, "END_STREAM"), "NOT_FOUND"),
    (head() + data(BODY) + status("14"), "UNAVAILABLE"),
    (head() + data(BODY) + status("9" * 5000), "UNKNOWN"),
    (head() + data(BODY) + headers({"other": "trailer"}, "END_STREAM"), "UNKNOWN"),
    (head() + data(BODY, "END_STREAM"), "was cut"),
    (head() + data(BODY) + frames.RstStreamFrame(1, 0).serialize(), "was cut"),
    (head() + status(), "exactly one"),
    (head() + data(BODY * 2), "exactly one"),
    (head() + data(BODY[:-1]) + status(), "inside a message"),
    (head() + data(b"\1" + BODY[1:]), "compressed"),
    (head() + data(b"\0\xff\xff\xff\xff"), "too large"),
    (head() + data(b"\0\0\0\0\1\xff"), "damaged"),
    (headers({":status": "502"}), "UNAVAILABLE: the answer has the HTTP status 502"),
    (headers({":status": "403"}), "PERMISSION_DENIED"),
    (headers({":status": "200", "content-type": "text/html"}), "not gRPC"),
    (headers({"content-type": "application/grpc"}), "rules of HTTP/2"),
    (headers({":status": "200", "long": "a" * 100_000}), "rules of HTTP/2"),
    (head() + headers({f"many-{n}": "a" * 1000 for n in range(100)}, "END_STREAM"), "rules of HTTP/2"),
    (headers({"grpc-status": "0"}, "END_STREAM"), "rules of HTTP/2"),
    (data(BODY, stream=9), "rules of HTTP/2"),
    (head() + data(bytes(channels.MAX_FRAME_BYTES)) * 17, "exactly one"),
    (frames.GoAwayFrame(0, 0, 0, b"too busy").serialize(), "too busy"),
    (b"HTTP/1.1 400 Bad Request\r\n", "not HTTP/2"),
]


@pytest.mark.parametrize(("sent", "expected"), WRONG_ANSWERS, ids=[expected for _, expected in WRONG_ANSWERS])
@in_loop
async def test_wrong_answer_fails_the_call_with_its_cause(sent, expected):
    server = Server()
    asking = await server.asked()
    server.send(sent)
    assert expected in await failure(asking)


@pytest.mark.parametrize(
    "added",
    [{"connection": "keep-alive"}, {"keep-alive": "timeout=5"}, {"te": "gzip"}, {"note": "a "}, {"Note": "\ta"}],
    ids=str,
)
@in_loop
async def test_header_that_a_proxy_adds_against_the_rules_is_ignored(added):
    server = Server()
    asking = await server.asked()
    server.send(headers({":status": "200", "content-type": " application/grpc", **added}) + data(BODY))
    server.send(headers({"grpc-status": "0 ", **added}, "END_STREAM"))
    assert await asking == APPLE


@in_loop
async def test_answer_may_arrive_byte_by_byte():
    server = Server()
    asking = await server.asked()
    for byte in head() + b"".join(data(bytes([byte])) for byte in BODY) + status():
        server.send(bytes([byte]))
        await asyncio.sleep(0)
    assert await asking == APPLE


@in_loop
async def test_part_of_an_answer_is_a_sign_of_life_but_frames_of_a_proxy_are_not():
    server, heard = Server(), []
    server.channel.on_heard = lambda: heard.append(server.channel.is_downloading)
    asking = await server.asked()
    server.send(frames.WindowUpdateFrame(1, 3).serialize() + frames.PingFrame(0).serialize())
    assert heard == []
    server.send(head() + data(BODY)[:-1])
    assert heard == [True]
    server.send(BODY[-1:] + status())
    assert await asking == APPLE


@in_loop
async def test_only_a_probe_outlasts_its_timeout_while_bytes_arrive(monkeypatch):
    server, now = Server(), 0
    monkeypatch.setattr(channels, "monotonic", lambda: now)
    server.channel.call("/call", Message, APPLE)
    server.send(head() + data(BODY[:-1]))
    probe = asyncio.create_task(server.channel.unary("/call", Message, APPLE, 0.01, is_probe=True))
    assert "DEADLINE_EXCEEDED" in await failure(await server.asked(timeout=0.02))
    assert not probe.done()
    now = 1
    assert "DEADLINE_EXCEEDED" in await failure(probe)


@in_loop
async def test_damaged_answers_raise_nothing_but_rpc_errors():
    choose, failed = random.Random(0), 0
    for _ in range(2000):
        server = Server(INITIAL_WINDOW_SIZE=3)
        asking = [await server.asked(), await server.asked()]
        sent = bytearray(frames.WindowUpdateFrame(1, 3).serialize() + answer() + settings(MAX_FRAME_SIZE=1 << 20))
        for _ in range(choose.randint(1, 3)):
            sent[choose.randrange(len(sent))] = choose.randrange(choose.choice([10, 256]))
        server.send(bytes(sent) + answer(3))
        await asyncio.sleep(0)
        server.channel.connection_lost(None)
        results = await asyncio.gather(*asking, return_exceptions=True)
        assert all(isinstance(result, Message | RpcError) for result in results), results
        failed += isinstance(results[0], RpcError)
    assert 0 < failed < 2000


@in_loop
async def test_late_answer_harms_no_other_call():
    server = Server()
    assert "DEADLINE_EXCEEDED" in await failure(await server.asked(timeout=0))
    assert [frame.stream_id for frame in server.read(frames.RstStreamFrame)] == [1]
    asking = await server.asked()
    server.send(head() + data(bytes(channels.MAX_FRAME_BYTES)) * 100 + answer(3))  # More than the connection's window.
    assert await asking == APPLE


@in_loop
async def test_goaway_ends_only_the_calls_that_the_server_has_not_taken():
    server = Server(MAX_CONCURRENT_STREAMS=2)
    taken, *others = [await server.asked() for _ in range(3)]
    server.send(frames.GoAwayFrame(0, 1).serialize())
    for other in [*others, await server.asked()]:
        assert "UNAVAILABLE" in await failure(other)
    server.send(answer())
    assert await taken == APPLE


@pytest.mark.parametrize("takes_all", [True, False])
@in_loop
async def test_close_cancels_the_open_streams_or_else_resets_the_socket(takes_all):
    server = Server(MAX_CONCURRENT_STREAMS=2)
    server.takes_all = takes_all
    answered, *others = [await server.asked() for _ in range(4)]
    server.send(answer())
    assert await answered == APPLE
    server.channel.close()
    assert [frame.stream_id for frame in server.read(frames.RstStreamFrame)] == [3, 5]
    assert (server.is_aborted, server.ends_with_reset) == (True, not takes_all)
    for other in others:
        assert "was closed" in await failure(other)


@in_loop
async def test_transport_that_has_lost_its_socket_is_only_aborted():
    """Python 3.10 leaves a TLS transport in that state. It raises errors if it is used, and warns if it stays open."""
    server = Server()
    asking = [await server.asked()]
    server.unread.clear()
    server._extra.clear()
    asking.append(await server.asked())
    server.channel.connection_lost(None)
    assert (server.unread, server.is_aborted) == (b"", True)
    for each in asking:
        assert "has ended" in await failure(each)


@in_loop
async def test_calls_beyond_the_limit_of_streams_wait():
    server = Server(MAX_CONCURRENT_STREAMS=1)
    first, late, last = [await server.asked(timeout) for timeout in (TIMEOUT, 0, TIMEOUT)]
    assert "DEADLINE_EXCEEDED" in await failure(late)
    for stream, asking in (1, first), (3, last):
        assert [frame.stream_id for frame in server.read(frames.HeadersFrame)] == [stream]
        server.send(answer(stream))
        assert await asking == APPLE


@in_loop
async def test_write_waits_for_the_window():
    server = Server(INITIAL_WINDOW_SIZE=4)
    writing = asyncio.create_task(server.channel.call("/call", Message).write(APPLE))
    await asyncio.sleep(0)
    server.send(settings(INITIAL_WINDOW_SIZE=0))  # That makes the window negative.
    assert ([frame.data for frame in server.read(frames.DataFrame)], writing.done()) == ([BODY[:4]], False)
    server.send(frames.WindowUpdateFrame(1, 100).serialize())
    await writing
    assert [frame.data for frame in server.read(frames.DataFrame)] == [BODY[4:]]


@in_loop
async def test_server_gets_more_window_only_when_the_reader_has_caught_up():
    server = Server()
    call = server.channel.call("/call", Message, APPLE)
    server.send(head() + data(bytes(encoded(Message(value=bytes(200_000))))) * 20)
    for _ in range(20):
        await anext(call)
    assert server.read(frames.WindowUpdateFrame) == []
    asyncio.get_running_loop().call_soon(server.send, status())
    assert await anext(call, None) is None
    assert [frame.stream_id for frame in server.read(frames.WindowUpdateFrame)] == [1]


@in_loop
async def test_server_that_pings_without_reading_is_disconnected(monkeypatch):
    monkeypatch.setattr(channels, "MAX_BUFFERED_BYTES", 10_000)
    server = Server()
    asking = await server.asked()
    server.send(frames.PingFrame(0).serialize() * 1000)
    assert "does not read" in await failure(asking)


@pytest.mark.parametrize(("greeting", "expected"), [(b"", "has ended"), (b"-ERR unknown command\r\n", "not HTTP/2")])
@in_loop
async def test_dial_says_why_another_kind_of_server_is_useless(greeting, expected):
    async def greet(reader, writer):
        with closing(writer), suppress(OSError):
            await reader.read(1000)
            writer.write(greeting)

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        assert expected in await failure(dial(address, await resolve(address), None, monotonic() + TIMEOUT))
