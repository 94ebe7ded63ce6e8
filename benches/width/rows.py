"""The rows of the table. The name of each begins with its interface."""

from dataclasses import dataclass, replace
from typing import Literal

from .inputs import ACCOUNTS, INSTANCES, LARGE, ORDERS, PAGES, PRODUCTS, SESSIONS, SETTINGS, SMALL, Keys, text
from .loads.grpc import EtcdBench, Storebench
from .loads.http import Calls
from .loads.libraries import Library
from .loads.resp import Benchmark, Multi, Publish, stored
from .loads.tools import Tool
from .measure import Load

Peer = Literal["Redis", "etcd"]


@dataclass(frozen=True)
class Row:
    name: str
    text: str
    peer: Peer
    ours: Load
    theirs: Load

    @property
    def needs(self) -> tuple[str, ...]:
        return ("redis-server" if self.peer == "Redis" else "etcd", *self.ours.needs, *self.theirs.needs)


def beside_redis(name: str, text: str, ours: Load, theirs: Load | None = None) -> Row:
    return Row(name, text, "Redis", ours, theirs or ours)


def beside_etcd(name: str, text: str, ours: Load, theirs: Load | None = None) -> Row:
    return Row(name, text, "etcd", ours, theirs or ours)


def sets(keys: Keys) -> Benchmark:
    return Benchmark(("SET", keys.template, keys.value), keys.count)


def reads(command: str, keys: Keys, count: int = 1) -> Benchmark:
    return Benchmark((command, *[keys.template] * count), keys.count, before=stored(keys))


def script_rows(name: str, text: str, load: Benchmark) -> list[Row]:
    return [
        beside_redis(name, text, load),
        beside_redis(f"{name}-spread", f"{text}, clients at all nodes", replace(load, is_spread=True)),
    ]


def rust(operation: str, keys: Keys, options: str = "") -> Storebench:
    sizes = f"--keys={keys.count} --key-bytes={len(keys.name(0))} --value-bytes={len(keys.value)}"
    return Storebench(f"{operation} {sizes} {options}")


UNLIMITED = 2_000_000_000
"""Among so many numbers, nearly each key is new."""

PLAIN = Keys("key:", 100_000, text(100))

TWO_COUNTERS = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])"
NEW_ORDER = "redis.call('set', KEYS[2], ARGV[1]) return redis.call('incr', KEYS[1])"
NEXT_JOB = "local id = redis.call('incr', KEYS[1]) redis.call('set', 'job:' .. id, ARGV[1]) return id"
SUM = "local sum = 0 for _, key in ipairs(KEYS) do sum = sum + redis.call('get', key) end return sum"

BASIC = [
    beside_redis("basic-set", "`SET`", sets(PLAIN)),
    beside_redis("basic-incr", "`INCR` of one key", Benchmark(("INCR", "hits"), counters=["hits"])),
    *script_rows(
        "basic-script-two-keys",
        "a script that increments the same two keys",
        Benchmark(("EVAL", TWO_COUNTERS, "2", "left", "right"), counters=["left", "right"]),
    ),
    *script_rows(
        "basic-script-new-key",
        "a script with one shared key and one new key",
        Benchmark(("EVAL", NEW_ORDER, "2", "sold", "order:__rand_int__", PLAIN.value), UNLIMITED, counters=["sold"]),
    ),
    *script_rows(
        "basic-script-named-key",
        "a script that names a key after a counter",
        Benchmark(("EVAL", NEXT_JOB, "1", "last-id", PLAIN.value), counters=["last-id"]),
    ),
    beside_redis("basic-mget", "`MGET` of ten keys", reads("MGET", PLAIN, 10)),
    beside_redis(
        "basic-mset", "`MSET` of ten keys", Benchmark(("MSET", *[PLAIN.template, PLAIN.value] * 10), PLAIN.count)
    ),
]

CARTS = Keys("shop/eu-west/cart/", 2_003, text(19))
CART_FIELDS = [word for number in range(7) for word in (f"article-{number}", CARTS.value)]
TRANSLATIONS = Keys("checkout.label.", 1_013, text(43))
PLAYERS = Keys("player-", 5_003)

REDIS = [
    # It comes first, because its cost depends on the number of all keys.
    beside_redis(
        "redis-list",
        "`KEYS` for 13 of 10,020 keys, 3 clients",
        Benchmark(("KEYS", f"{INSTANCES.prefix}*"), before=stored(SESSIONS) + stored(INSTANCES), clients=3),
    ),
    beside_redis("redis-put-large", "`SET` of 23 KB", sets(PAGES)),
    beside_redis("redis-get-large", "`GET` of 23 KB", reads("GET", PAGES)),
    beside_redis(
        "redis-conditional-expiry",
        "`SET NX EX` of a new key",
        Benchmark(("SET", "webhook/seen/__rand_int__", SMALL, "NX", "EX", "600"), UNLIMITED),
    ),
    beside_redis("redis-read-many", "`MGET` of 311 keys, 7 clients", replace(reads("MGET", SESSIONS, 311), clients=7)),
    beside_redis("redis-transaction", "a `MULTI` of 3 `SET`s, 37 clients", Multi(ORDERS, 3, callers=37)),
    beside_redis("redis-transaction-large", "a `MULTI` of 211 `SET`s, 3 clients", Multi(ORDERS, 211, callers=3)),
    beside_redis(
        "redis-script-large",
        "a script that adds up 53 keys, 7 clients",
        Benchmark(("EVAL", SUM, "53", *[ACCOUNTS.template] * 53), ACCOUNTS.count, stored(ACCOUNTS), clients=7),
    ),
    beside_redis(
        "redis-hash",
        "`HINCRBY` in hashes of 8 fields",
        Benchmark(
            ("HINCRBY", CARTS.template, "revision", "1"),
            CARTS.count,
            [("HSET", key, *CART_FIELDS) for key in CARTS.names()],
        ),
    ),
    beside_redis(
        "redis-hash-large",
        "`HGETALL` of one hash with 1,013 fields",
        Benchmark(
            ("HGETALL", "i18n/de-CH"),
            before=[("HSET", "i18n/de-CH", field, TRANSLATIONS.value) for field in TRANSLATIONS.names()],
        ),
    ),
    beside_redis(
        "redis-set",
        "`SADD` to 2,003 small sets",
        Benchmark(("SADD", "article/liked-by/__rand_int__", "user-__rand_int__"), 2_003),
    ),
    beside_redis(
        "redis-sorted-set-large",
        "`ZINCRBY` in one sorted set of 5,003 members",
        Benchmark(
            ("ZINCRBY", "game/ranking", "7", PLAYERS.template),
            PLAYERS.count,
            [("ZADD", "game/ranking", str(score), name) for score, name in enumerate(PLAYERS.names())],
        ),
    ),
    beside_redis("redis-publish", "a message to one subscriber, 13 publishers", Publish(SMALL, 13, subscribers=1)),
    beside_redis("redis-publish-large", "23 KB to 11 subscribers, 3 publishers", Publish(LARGE, 3, subscribers=11)),
]

UPLOADS = Keys("uploads/thumbnail/", 0, LARGE)
VIEWS = Keys("stats/page-views/", 13)
ONE_LOCK = Keys("locks/nightly-report/", 1)
LOCKS = Keys("locks/customer/", 100_003)

HTTP = [
    beside_etcd("http-put", "a put, 37 callers", Calls(lambda caller: caller.put(SESSIONS), 37)),
    beside_etcd("http-get-large", "a get of 23 KB, 37 callers", Calls(lambda caller: caller.get(PAGES), 37, PAGES)),
    beside_etcd(
        "http-conditional-large",
        "a put of 23 KB if the key is new, 7 callers",
        Calls(lambda caller: caller.create(UPLOADS), 7),
    ),
    beside_etcd(
        "http-increment",
        "an increment of one of 13 keys, 37 callers; etcd only puts",
        Calls(lambda caller: caller.increment(VIEWS), 37),
    ),
    beside_etcd(
        "http-expiry",
        "a put with an expiry, 37 callers; etcd needs a lease for each",
        Calls(lambda caller: caller.put_expiring(SESSIONS), 37),
    ),
    beside_etcd(
        "http-transaction-large",
        "a transaction of 59 puts, 7 callers",
        Calls(lambda caller: caller.put_together(ORDERS.some(59), ORDERS.value), 7),
    ),
    beside_etcd(
        "http-read-many",
        "an atomic read of 5 keys, 37 callers",
        Calls(lambda caller: caller.get_together(PRODUCTS.some(5)), 37, PRODUCTS),
    ),
    beside_etcd(
        "http-list",
        "a listing of 13 keys in order, 3 callers",
        Calls(lambda caller: caller.list(INSTANCES), 3, INSTANCES),
    ),
    beside_etcd(
        "http-list-large",
        "a listing of 1,009 keys in order, 3 callers",
        Calls(lambda caller: caller.list(PRODUCTS), 3, PRODUCTS),
    ),
    beside_etcd(
        "http-watch",
        "a put until its watch reports it, 7 callers",
        Calls(lambda caller: caller.change_watched(SETTINGS), 7),
    ),
    beside_etcd("http-lock", "turns of 7 callers at one lock", Calls(lambda caller: caller.lock(ONE_LOCK), 7)),
]

UNARY = "--unary --connections=4"

# The program of benches/etcd always has keys of 16 bytes and values of 100, and it has no load of gets.
GRPC = [
    # It comes first, because only in etcd the other rows store its keys, and each of those costs a second attempt.
    beside_etcd("rust-conditional", "a compare-and-swap among 70,001 keys", EtcdBench("replace", 70_001, 64)),
    beside_etcd(
        "grpc-put",
        "a put of 100 bytes, one call each",
        Storebench(f"put --keys=70001 {UNARY}"),
        EtcdBench("put", 70_001, 64),
    ),
    beside_redis(
        "grpc-get-large", "a get of 23 KB, one call each", rust("get", PAGES, f"--preload {UNARY}"), reads("GET", PAGES)
    ),
    beside_redis("rust-get", "a get", rust("get", SESSIONS, "--preload"), reads("GET", SESSIONS)),
    beside_redis("rust-put-large", "a put of 23 KB", rust("put", PAGES), sets(PAGES)),
    beside_etcd(
        "rust-transaction",
        "transfers among 10,007 keys",
        Storebench("transfer --keys=10007 --preload"),
        EtcdBench("transfer", 10_007, 64),
    ),
    beside_etcd(
        "rust-transaction-ten-keys",
        "transfers among ten keys",
        Storebench("transfer --keys=10 --preload"),
        EtcdBench("transfer", 10, 64),
    ),
    beside_etcd("rust-list", "a listing of ten keys, per CPU second of the servers", EtcdBench("prefix-list")),
    beside_etcd("rust-watch", "a put that 100 watches see, per CPU second of the servers", EtcdBench("prefix-put")),
    beside_etcd("rust-lock", "turns of 37 callers at one lock", EtcdBench("lock", 1, 37)),
]

LIBRARIES = [
    beside_redis("python-get", "a blocking get, one caller", Library("python", "get_blocking", SESSIONS, 1, True)),
    beside_redis(
        "python-list-large", "a listing of 1,009 keys, one caller", Library("python", "list", PRODUCTS, 1, True)
    ),
    beside_redis("python-put-large", "a put of 23 KB, 13 tasks", Library("python", "put", PAGES, 13)),
    beside_redis(
        "python-increment", "an increment of one of 13 keys, 37 tasks", Library("python", "increment", VIEWS, 37)
    ),
    beside_redis(
        "python-transaction", "transfers among 3,001 keys, 13 tasks", Library("python", "transfer", ACCOUNTS, 13, True)
    ),
    beside_redis("python-lock", "taking and releasing a free lock, 13 tasks", Library("python", "lock", LOCKS, 13)),
    beside_redis("node-put", "a put, 37 callers", Library("node", "put", SESSIONS, 37)),
    beside_redis(
        "node-conditional-large", "a put of 23 KB if the key is new, 7 callers", Library("node", "create", UPLOADS, 7)
    ),
    beside_redis("node-expiry", "a new expiry, 37 callers", Library("node", "touch", SESSIONS, 37, True)),
    beside_redis(
        "node-read-many", "an atomic read of 29 keys, 7 callers", Library("node", "getMany", SESSIONS, 7, True)
    ),
    beside_redis(
        "node-watch",
        "a put until its watch reports it, 7 callers; Redis publishes",
        Library("node", "watch", SETTINGS, 7),
    ),
]

PUTS = "".join(f"put {key} {SMALL}\n" for key in SETTINGS.names())

TOOLS = [
    beside_etcd(
        "tools-put",
        "`storeput`",
        Tool("storeput", f"{SESSIONS.name(0)} {SMALL}"),
        Tool("etcdctl", f"put {SESSIONS.name(0)} {SMALL}"),
    ),
    beside_etcd(
        "tools-get-large",
        "`storeget` of 23 KB",
        Tool("storeget", PAGES.name(0), stored=PAGES, prints=(LARGE, 1)),
        Tool("etcdctl", f"get {PAGES.name(0)}", stored=PAGES, prints=(LARGE, 1)),
    ),
    beside_etcd(
        "tools-transaction",
        "`storectl transact` with 7 puts",
        Tool("storectl", "transact", PUTS),
        # Empty lines end the conditions, the operations, and those after a failed condition.
        Tool("etcdctl", "txn", f"\n{PUTS}\n\n", prints=("OK", SETTINGS.count)),
    ),
    beside_etcd(
        "tools-list-large",
        "`storectl ls` of 1,009 keys",
        Tool("storectl", f"ls {PRODUCTS.prefix}", stored=PRODUCTS, prints=(PRODUCTS.prefix, PRODUCTS.count)),
        Tool(
            "etcdctl",
            f"get --prefix --keys-only {PRODUCTS.prefix}",
            stored=PRODUCTS,
            prints=(PRODUCTS.prefix, PRODUCTS.count),
        ),
    ),
    beside_etcd(
        "tools-lock",
        "`storectl lock` around `true`",
        Tool("storectl", f"lock {ONE_LOCK.name(0)} -- true"),
        Tool("etcdctl", f"lock {ONE_LOCK.name(0)} -- true"),
    ),
]

GROUPS = [BASIC, REDIS, HTTP, GRPC, LIBRARIES, TOOLS]
"""Each group gets new servers, so that the data of the others doesn't slow it down."""
