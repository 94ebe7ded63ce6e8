"""Keeps the keys with a prefix in a dict, and prints it after each change.

    python follow.py PREFIX [HOST:PORT ...]

If a node fails, the watch continues at the next one.
"""

import itertools
import os
import sys
import time
from collections.abc import Iterator

import grpc
from thrifty.store.v1 import store_pb2 as pb
from thrifty.store.v1.store_pb2_grpc import StoreServiceStub

PAUSE_SECONDS = 0.2  # before the next node is tried
# With these, the call fails if its node hangs.
PINGS = [("grpc.keepalive_time_ms", 5000), ("grpc.http2.ping_timeout_ms", 5000), ("grpc.http2.max_pings_without_data", 0)]


def follow(addresses: list[str], prefix: bytes) -> Iterator[dict[bytes, bytes]]:
    """Yields all keys and values when they are complete, and again after each change."""
    values: dict[bytes, bytes] = {}
    marker, complete = "", False
    for address in itertools.cycle(addresses):
        try:
            with grpc.insecure_channel(address, PINGS) as channel:
                for message in StoreServiceStub(channel).Watch(pb.WatchRequest(prefix=prefix, marker=marker)):
                    if message.reset:
                        values, complete = {}, False
                    for change in message.changes:
                        if change.deleted:
                            values.pop(change.key, None)
                        else:
                            values[change.key] = change.value
                    marker, complete = message.marker, complete or message.synced
                    if complete and (message.changes or message.synced):
                        yield values
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.UNAVAILABLE:
                raise
            print(f"{address}: {error.details()}", file=sys.stderr)
        time.sleep(PAUSE_SECONDS)


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    for current in follow(sys.argv[2:] or ["127.0.0.1:9900"], os.fsencode(sys.argv[1])):
        print("has", *(os.fsdecode(key + b"=" + value) for key, value in sorted(current.items())), flush=True)
