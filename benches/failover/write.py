"""Writes with redis-py, and prints `ok` or the error for each write: python write.py sentinel|plain HOST:PORT..."""

import sys
import time

from redis import Redis, RedisError, Sentinel
from redis.backoff import NoBackoff
from redis.retry import Retry

mode, *addresses = sys.argv[1:]
nodes = [(host, int(port)) for host, port in (address.split(":") for address in addresses)]
if mode == "sentinel":
    client = Sentinel(nodes, socket_timeout=1, socket_connect_timeout=1).master_for("mymaster")
else:
    # Retries would hide the failed requests that the benchmark counts.
    client = Redis(*nodes[0], socket_timeout=1, retry=Retry(NoBackoff(), 0))

while True:
    try:
        client.set(f"redis-py/{mode}", "x")
        print("ok", flush=True)
    except RedisError as error:
        print(repr(error), flush=True)
    time.sleep(0.02)
