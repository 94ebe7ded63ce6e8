"""Clients of thrifty and of etcd."""

import asyncio
import base64
import json
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, Self

LOOPBACK = "127.0.0.1"

VALUE = "x" * 100

TIMEOUT = 15.0
"""Seconds until a request gives up: longer than the timeouts of both stores, so that their own errors show."""


class RequestError(Exception):
    """A request has failed. Unless it was `refused`, it may have taken effect."""

    def __init__(self, text: str, *, refused: bool = False) -> None:
        super().__init__(text)
        self.refused = refused


class Client(ABC):
    """A client of one server. It never retries.

    Each running request has a connection of its own, so that a slow one delays no other.
    """

    def __init__(self, port: int, host: str = LOOPBACK) -> None:
        self.port, self.host = port, host
        self.idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    @abstractmethod
    async def put(self, key: str, value: str = VALUE) -> None: ...

    @abstractmethod
    async def increment(self, key: str) -> None: ...

    @abstractmethod
    async def count(self, key: str) -> int: ...

    @abstractmethod
    async def read_reply(self, reader: asyncio.StreamReader) -> bytes | RequestError: ...

    async def send(self, request: bytes) -> bytes:
        writer, reply = None, None
        try:
            async with asyncio.timeout(TIMEOUT):
                reader, writer = self.idle.pop() if self.idle else await asyncio.open_connection(self.host, self.port)
                writer.write(request)
                reply = await self.read_reply(reader)
        except (OSError, EOFError) as error:
            raise RequestError(f"no reply: {type(error).__name__}", refused=writer is None) from error
        finally:
            if writer is not None and reply is None:
                writer.close()
        self.idle.append((reader, writer))
        if isinstance(reply, RequestError):
            raise reply
        return reply

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        while self.idle:
            self.idle.pop()[1].close()


class Redis(Client):
    """Speaks the protocol of Redis to a node of thrifty."""

    async def put(self, key: str, value: str = VALUE) -> None:
        await self.call("SET", key, value)

    async def increment(self, key: str) -> None:
        await self.call("INCR", key)

    async def count(self, key: str) -> int:
        return int(await self.call("GET", key) or 0)

    async def call(self, *words: str) -> bytes:
        return await self.send(self.encode(*words))

    @staticmethod
    def encode(*words: str) -> bytes:
        return (f"*{len(words)}\r\n" + "".join(f"${len(it)}\r\n{it}\r\n" for it in words)).encode()

    async def read_reply(self, reader: asyncio.StreamReader) -> bytes | RequestError:
        line = await reader.readuntil(b"\r\n")
        kind, text = line[:1], line[1:-2]
        if kind == b"-":
            return RequestError(text.decode(), refused=not text.startswith(b"UNKNOWN"))
        if kind == b"$":
            return b"" if text == b"-1" else (await reader.readexactly(int(text) + 2))[:-2]
        if kind == b"*":
            items = [await self.read_reply(reader) for _ in range(int(text))]
            return next((it for it in items if isinstance(it, RequestError)), text)
        return text


class Http(Client):
    """Speaks JSON over HTTP: to the gateway of etcd, and to thrifty for its status.

    etcd has no increment. A put stands in for it, because a key's `version` counts its puts.
    """

    etag = ""
    """That header of the last reply."""

    async def put(self, key: str, value: str = VALUE) -> None:
        await self.call("/v3/kv/put", key=key, value=value)

    async def increment(self, key: str) -> None:
        await self.call("/v3/kv/put", key=key, value="1")

    async def count(self, key: str) -> int:
        return sum(int(found["version"]) for found in (await self.call("/v3/kv/range", key=key)).get("kvs", []))

    async def get(self, path: str) -> Any:
        return json.loads(await self.get_text(path))

    async def get_text(self, path: str) -> str:
        return (await self.send(self.encode("GET", path))).decode()

    async def call(self, path: str, **fields: str) -> Any:
        return await self.post(path, {name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})

    async def post(self, path: str, message: object) -> Any:
        return json.loads(await self.send(self.encode("POST", path, json.dumps(message))))

    @staticmethod
    def encode(method: str, path: str, body: str | None = None, headers: Sequence[str] = ()) -> bytes:
        lines = [f"{method} {path} HTTP/1.1", "Host: localhost", *headers]
        if body is not None:
            lines.append(f"Content-Length: {len(body)}")
        return "\r\n".join([*lines, "", body or ""]).encode()

    async def read_reply(self, reader: asyncio.StreamReader) -> bytes | RequestError:
        status, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().lower().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        self.etag = headers.get("etag", "")
        if "content-length" in headers:
            body = await reader.readexactly(int(headers["content-length"]))
        elif "transfer-encoding" not in headers:
            body = b""
        else:
            body = b""
            while length := int(await reader.readuntil(b"\r\n"), 16):
                body += (await reader.readexactly(length + 2))[:-2]
            while await reader.readuntil(b"\r\n") != b"\r\n":
                pass  # A trailer.
        if status.split()[1].startswith("2"):
            return body
        try:
            return RequestError(str(json.loads(body)["error"]))
        except (ValueError, KeyError):
            return RequestError(status)


class Native(Http):
    """Speaks plain HTTP to a node of thrifty."""

    async def put(self, key: str, value: str = VALUE) -> None:
        await self.send(self.encode("PUT", f"/v1/kv/{key}", value))
