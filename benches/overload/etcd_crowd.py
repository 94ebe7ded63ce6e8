"""The first two phases of `storebench overload`, for etcd.

Like that program, it writes the frames of HTTP/2 itself, because no library sends so many calls on one processor.
"""

import argparse
import asyncio
import json
import math
import os
import random
import sys
import time
from collections import Counter

TIMES, TIMEOUT, PER_CONNECTION = 10, 2.0, 240
"""Those of `storebench overload` in this benchmark."""

DATA, HEADERS, RST_STREAM, SETTINGS, PING, WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
END_STREAM, ACK, END_HEADERS, CANCEL = 1, 1, 4, 8

GRPC_STATUS = bytes.fromhex("9acac8b21234da8f")
"""The name of that header, in the Huffman code."""

OUTCOMES = {b"\x010": "good", b"\x018": "turned_away"}
"""By the length and the digit of a status. etcd answers `UNAVAILABLE` for a write that has timed out."""


def frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream.to_bytes(4) + payload


def put(key: bytes, value: bytes) -> bytes:
    """A `PutRequest` with a value of less than 16 KiB, as a message of gRPC."""
    message = bytes([0x0A, len(key)]) + key + bytes([0x12, len(value) & 0x7F | 0x80, len(value) >> 7]) + value
    return b"\0" + len(message).to_bytes(4) + message


class Connection(asyncio.Protocol):
    """Keeps up to `most` calls in progress, and counts their outcomes."""

    def __init__(self, messages: list[bytes], most: int, counts: Counter[str]) -> None:
        self.messages, self.most, self.counts = messages, most, counts
        self.sent: dict[int, float] = {}
        self.stream, self.window, self.incoming, self.due = 1, 65_535, b"", 0.0
        named = {":path": "/etcdserverpb.KV/Put", ":authority": "etcd", "content-type": "application/grpc"}
        named |= {"te": "trailers", "grpc-timeout": f"{TIMEOUT:.0f}S"}
        # POST and http by their index. The first call adds the others to the table, and later calls refer to that.
        self.headers = b"\x83\x86" + "".join(f"@{len(n):c}{n}{len(v):c}{v}" for n, v in named.items()).encode()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        # Answers get no table for their headers, and a window that never limits them.
        settings = frame(SETTINGS, 0, 0, bytes([0, 1, 0, 0, 0, 0]))
        transport.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + frame(WINDOW_UPDATE, 0, 0, b"\x40\0\0\0"))

    def send(self) -> None:
        """Cancels the calls that have timed out, and starts those that are due."""
        now, out = time.monotonic(), []
        while self.sent and now - self.sent[oldest := next(iter(self.sent))] >= TIMEOUT:
            out.append(frame(RST_STREAM, 0, oldest, CANCEL.to_bytes(4)))
            self.ended(oldest, "unknown")
        while self.due >= 1 and len(self.sent) < self.most and self.window >= len(self.messages[0]):
            message = random.choice(self.messages)
            out.append(frame(HEADERS, END_HEADERS, self.stream, self.headers))
            out.append(frame(DATA, END_STREAM, self.stream, message))
            self.headers, self.sent[self.stream] = b"\x83\x86\xc2\xc1\xc0\xbf\xbe", now
            self.stream, self.window, self.due = self.stream + 2, self.window - len(message), self.due - 1
        self.transport.write(b"".join(out))

    def ended(self, stream: int, outcome: str) -> None:
        if self.sent.pop(stream, None) is not None:
            self.counts[outcome] += 1

    def data_received(self, data: bytes) -> None:
        data, at = self.incoming + data, 0
        while (end := at + 9 + int.from_bytes(data[at : at + 3])) <= len(data):
            kind, flags, stream = data[at + 3], data[at + 4], int.from_bytes(data[at + 5 : at + 9])
            payload, at = data[at + 9 : end], end
            if kind == RST_STREAM or (kind == HEADERS and flags & END_STREAM):
                self.ended(stream, OUTCOMES.get(payload.partition(GRPC_STATUS)[2][:2], "unknown"))
            elif kind == WINDOW_UPDATE and stream == 0:
                self.window += int.from_bytes(payload)
            elif kind in (SETTINGS, PING) and not flags & ACK:
                self.transport.write(frame(kind, ACK, 0, payload if kind == PING else b""))
        self.incoming = data[at:]
        self.send()


async def phase(ports: list[int], messages: list[bytes], most: int, rate: float, seconds: int) -> dict[str, float]:
    """Returns the outcomes per second."""
    counts, loop = Counter(dict.fromkeys(["good", "turned_away", "unknown"], 0)), asyncio.get_running_loop()
    ports = ports * math.ceil(most / len(ports) / PER_CONNECTION)

    def new() -> Connection:
        return Connection(messages, most // len(ports), counts)

    connections = [(await loop.create_connection(new, "127.0.0.1", port))[1] for port in ports]
    begun = last = time.monotonic()
    while (now := time.monotonic()) < begun + seconds:
        for connection in connections:
            connection.due = min(connection.due + (now - last) * rate / len(ports), connection.most)
            connection.send()
        last = now
        await asyncio.sleep(0.005)
    for connection in connections:
        connection.transport.abort()
    return {f"{outcome}_per_second": count / seconds for outcome, count in counts.items()}


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ports", type=int, nargs="+")
    for name in ("--seconds", "--callers", "--crowd", "--keys", "--value-bytes"):
        parser.add_argument(name, type=int, required=True)
    options = parser.parse_args()
    messages = [put(b"%016d" % key, os.urandom(options.value_bytes)) for key in range(options.keys)]
    peak = await phase(options.ports, messages, options.callers, math.inf, options.seconds)
    print("etcd: overload", file=sys.stderr, flush=True)
    overload = await phase(options.ports, messages, options.crowd, TIMES * peak["good_per_second"], options.seconds)
    print(json.dumps({"phases": {"peak": peak, "overload": overload}}))


if __name__ == "__main__":
    asyncio.run(main())
