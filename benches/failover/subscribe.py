"""Subscribes with redis-py, and prints `ok` for each message, or an error: python subscribe.py HOST:PORT..."""

import sys
import time

from redis import RedisError, Sentinel

nodes = [(host, int(port)) for host, port in (address.split(":") for address in sys.argv[1:])]
client = Sentinel(nodes, socket_timeout=1, socket_connect_timeout=1).master_for("mymaster")


def listen() -> None:
    """Returns when the node doesn't answer a ping. `health_check_interval` would send pings, but wait for no answer."""
    with client.pubsub() as pubsub:
        pubsub.subscribe("news")
        while True:
            message = pubsub.get_message(timeout=1)
            if message is None:
                pubsub.ping()
                message = pubsub.get_message(timeout=1)
            if message is None:
                return
            if message["type"] == "message":
                print("ok", flush=True)


while True:
    try:
        listen()
    except RedisError as error:
        print(repr(error), flush=True)
        time.sleep(0.1)
