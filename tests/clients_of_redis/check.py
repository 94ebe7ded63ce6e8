"""Uses a node as programs with redis-py do: python check.py HOST:PORT"""

import asyncio
import sys
import threading

import redis
import redis.asyncio

HOST, PORT = sys.argv[1].rsplit(":", 1)


def connect(protocol, kind=redis.Redis):
    return kind(host=HOST, port=int(PORT), protocol=protocol, decode_responses=True)


def pipelines(client):
    for transaction in (True, False):
        pipe = client.pipeline(transaction=transaction)
        for number in range(1000):
            pipe.set(f"py/{number}", number).get(f"py/{number}")
        pipe.delete("py/sum").incr("py/sum").incr("py/sum", 5).append("py/sum", "x").get("py/sum").expire("py/sum", 100)
        *pairs, deleted, one, six, length, text, expires = pipe.execute()
        assert pairs == [part for number in range(1000) for part in (True, str(number))]
        assert (one, six, length, text, expires) == (1, 6, 2, "6x", True), (deleted, one, six, length, text, expires)


def keys(client):
    assert len(set(client.scan_iter(match="py/[0-9]*", count=100))) == 1000
    assert client.mget("py/1", "py/none", "py/3") == ["1", None, "3"]
    assert client.set("py/1", "new", nx=True) is None and client.set("py/1", "new", get=True) == "1"
    try:
        client.incr("py/1")
        raise AssertionError("it is not a number")
    except redis.ResponseError as error:
        assert "not an integer" in str(error)


def locks(protocol):
    """Each of these threads increments a number that only a lock protects."""
    client = connect(protocol)
    client.set("py/locked", 0)

    def increment():
        own = connect(protocol)
        for _ in range(5):
            with own.lock("py/lock", timeout=20, sleep=0.01):
                own.set("py/locked", int(own.get("py/locked")) + 1)

    threads = [threading.Thread(target=increment) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert client.get("py/locked") == "20"


def transfers(protocol):
    """Each of these threads moves money with WATCH, and begins again if another one was faster."""
    connect(protocol).mset({"py/from": 20, "py/to": 0})

    def move(pipe):
        source, target = map(int, pipe.mget("py/from", "py/to"))
        assert source + target == 20
        pipe.multi()
        pipe.set("py/from", source - 1).set("py/to", target + 1)

    def repeat():
        own = connect(protocol)
        for _ in range(5):
            own.transaction(move, "py/from", "py/to")

    threads = [threading.Thread(target=repeat) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert connect(protocol).mget("py/from", "py/to") == ["0", "20"]


async def tasks(protocol):
    client = connect(protocol, redis.asyncio.Redis)
    await client.delete("py/tasks")
    sums = await asyncio.gather(*(client.incr("py/tasks") for _ in range(50)))
    assert sorted(sums) == list(range(1, 51))
    await client.aclose()


for version in (2, 3):
    pipelines(connect(version))
    keys(connect(version))
    locks(version)
    transfers(version)
    asyncio.run(tasks(version))
