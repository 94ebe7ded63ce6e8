"""Loads over HTTP: the API of thrifty, and the JSON gateway of etcd."""

import asyncio
import base64
import json
import secrets
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial

from cluster.clients import LOOPBACK, TIMEOUT, Http, Native
from cluster.servers import Ring

from ..inputs import Keys
from ..measure import Load, Result, Turn, closed_loop, expect

FILL_BYTES = 1_000_000
"""The values of a transaction that stores keys. etcd allows 1.5 MiB."""

FILL_KEYS = 100
"""The keys of such a transaction. etcd allows 128."""

TTL = 600
"""Seconds until values and leases expire. None does while the servers run."""


class Caller(ABC):
    """One caller, with the requests that do the same in both stores."""

    def __init__(self, client: Http) -> None:
        self.client = client
        self.watch: tuple[str, asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def put(self, keys: Keys) -> None:
        await self.client.put(keys.any(), keys.value)

    async def change_watched(self, keys: Keys) -> None:
        """Writes a key of its own, and waits until its watch has reported that."""
        async with asyncio.timeout(TIMEOUT):
            if self.watch is None:
                key = keys.new()
                reader, writer = await asyncio.open_connection(LOOPBACK, self.client.port)
                self.watch = key, reader, writer
                await self.start_watch(key, reader, writer)
            key, reader, _ = self.watch
            value = secrets.token_hex(8) + keys.value
            await self.client.put(key, value)
            await reader.readuntil(self.in_json(value).encode())

    def close(self) -> None:
        self.client.__exit__()
        if self.watch:
            self.watch[2].close()

    @abstractmethod
    def in_json(self, text: str) -> str: ...

    @abstractmethod
    async def get(self, keys: Keys) -> None: ...

    @abstractmethod
    async def create(self, keys: Keys) -> None:
        """Stores a value on the condition that the key has none."""

    @abstractmethod
    async def increment(self, keys: Keys) -> None: ...

    @abstractmethod
    async def put_expiring(self, keys: Keys) -> None: ...

    @abstractmethod
    async def put_together(self, names: Sequence[str], value: str) -> None: ...

    @abstractmethod
    async def get_together(self, names: Sequence[str]) -> None: ...

    @abstractmethod
    async def list(self, keys: Keys) -> None:
        """Reads all keys of the prefix in order, with their values."""

    @abstractmethod
    async def start_watch(self, key: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None: ...

    @abstractmethod
    async def lock(self, keys: Keys) -> None:
        """Waits for a lock, and releases it."""


class OfThrifty(Caller):
    def in_json(self, text: str) -> str:
        return text

    async def send(self, method: str, key: str, body: str = "", *headers: str) -> None:
        await self.client.send(Http.encode(method, f"/v1/kv/{key}", body, headers))

    async def get(self, keys: Keys) -> None:
        expect("the value", await self.client.get_text(f"/v1/kv/{keys.any()}"), keys.value)

    async def create(self, keys: Keys) -> None:
        await self.send("PUT", keys.new(), keys.value, "If-None-Match: *")

    async def increment(self, keys: Keys) -> None:
        await self.send("POST", f"{keys.any()}?increment=1")

    async def put_expiring(self, keys: Keys) -> None:
        await self.send("PUT", f"{keys.any()}?ttl={TTL}", keys.value)

    async def put_together(self, names: Sequence[str], value: str) -> None:
        await self.client.post("/v1/transaction", {"items": [{"put": {"key": key, "value": value}} for key in names]})

    async def get_together(self, names: Sequence[str]) -> None:
        reply = await self.client.post("/v1/transaction", {"items": [{"get": {"key": key}} for key in names]})
        expect("the number of values", sum("value" in result for result in reply["results"]), len(names))

    async def list(self, keys: Keys) -> None:
        path = f"/v1/kv?prefix={keys.prefix}&values=true&order=ascending"
        page = await self.client.get(path)
        count = len(page["items"])
        while "next" in page:
            page = await self.client.get(f"{path}&page_token={page['next']}")
            count += len(page["items"])
        expect("the number of keys", count, keys.count)

    async def start_watch(self, key: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(Http.encode("GET", f"/v1/kv/{key}?watch"))
        await reader.readuntil(b"event: synced")

    async def lock(self, keys: Keys) -> None:
        key = keys.any()
        headers = "If-None-Match: *", "Content-Type: application/vnd.thrifty.lock"
        await self.send("PUT", f"{key}?ttl=10s&wait=10s", secrets.token_hex(16), *headers)
        await self.send("DELETE", key, "", f"If-Match: {self.client.etag}")


class OfEtcd(Caller):
    lease: str | None = None
    """That of its locks."""

    def in_json(self, text: str) -> str:
        return base64.b64encode(text.encode()).decode()

    def pair(self, key: str, value: str) -> dict[str, str]:
        return {"key": self.in_json(key), "value": self.in_json(value)}

    async def grant(self) -> str:
        return str((await self.client.post("/v3/lease/grant", {"TTL": TTL}))["ID"])

    async def get(self, keys: Keys) -> None:
        reply = await self.client.call("/v3/kv/range", key=keys.any())
        expect("the value", base64.b64decode(reply["kvs"][0]["value"]).decode(), keys.value)

    async def create(self, keys: Keys) -> None:
        put = self.pair(keys.new(), keys.value)
        is_absent = {"key": put["key"], "target": "CREATE", "create_revision": 0}
        reply = await self.client.post("/v3/kv/txn", {"compare": [is_absent], "success": [{"request_put": put}]})
        expect("the condition", reply.get("succeeded"), True)

    async def increment(self, keys: Keys) -> None:
        await self.client.increment(keys.any())

    async def put_expiring(self, keys: Keys) -> None:
        await self.client.post("/v3/kv/put", {**self.pair(keys.any(), keys.value), "lease": await self.grant()})

    async def put_together(self, names: Sequence[str], value: str) -> None:
        await self.client.post("/v3/kv/txn", {"success": [{"request_put": self.pair(key, value)} for key in names]})

    async def get_together(self, names: Sequence[str]) -> None:
        gets = [{"request_range": {"key": self.in_json(key)}} for key in names]
        results = (await self.client.post("/v3/kv/txn", {"success": gets}))["responses"]
        expect("the number of values", sum("kvs" in result["response_range"] for result in results), len(names))

    async def list(self, keys: Keys) -> None:
        # No key has a byte above the tilde.
        reply = await self.client.call("/v3/kv/range", key=keys.prefix, range_end=f"{keys.prefix}~")
        expect("the number of keys", len(reply["kvs"]), keys.count)

    async def start_watch(self, key: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(Http.encode("POST", "/v3/watch", json.dumps({"create_request": {"key": self.in_json(key)}})))
        await reader.readuntil(b'"created":true')

    async def lock(self, keys: Keys) -> None:
        self.lease = self.lease or await self.grant()
        held = await self.client.post("/v3/lock/lock", {"name": self.in_json(keys.any()), "lease": self.lease})
        await self.client.post("/v3/lock/unlock", {"key": held["key"]})


def connect(turn: Turn) -> Caller:
    return OfThrifty(Native(turn.port)) if isinstance(turn.cluster, Ring) else OfEtcd(Http(turn.port))


async def fill(turn: Turn, keys: Keys) -> None:
    names = keys.names()
    step = min(FILL_KEYS, FILL_BYTES // len(keys.value))
    with closing(connect(turn)) as caller:
        for first in range(0, keys.count, step):
            await caller.put_together(names[first : first + step], keys.value)


@dataclass(frozen=True)
class Calls(Load):
    """Each caller repeats a request on a connection of its own."""

    request: Callable[[Caller], Awaitable[None]]
    callers: int
    stored: Keys | None = None

    async def run(self, turn: Turn) -> Result:
        if self.stored:
            await fill(turn, self.stored)
        with ExitStack() as stack:
            callers = [stack.enter_context(closing(connect(turn))) for _ in range(self.callers)]
            return await closed_loop([partial(self.request, caller) for caller in callers], turn.seconds)
