"""Keeps the keys with a prefix in a dict, and prints it after each change.

    python follow.py PREFIX [HOST:PORT ...]

If a node fails, the watch continues at the next one.
"""

import os
import sys
from collections.abc import Iterator

from thrifty import Client


def follow(addresses: list[str], prefix: bytes) -> Iterator[dict[bytes, bytes]]:
    """Yields all keys and values when they are complete, and again after each change."""
    values: dict[bytes, bytes] = {}
    complete = False
    with Client(addresses or None) as client:
        for event in client.watch(prefix=prefix):
            if event.type == "reset":
                values, complete = {}, False
            elif event.type == "put":
                values[event.key] = event.found.value
            elif event.type == "delete":
                values.pop(event.key, None)
            elif event.type == "large":
                print(event.key, "has a collection that is too large for one value", file=sys.stderr)
                values.pop(event.key, None)
            elif event.type == "synced":
                complete = True
            else:
                print(event.reason, file=sys.stderr)
                continue
            if complete:
                yield values


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    for current in follow(sys.argv[2:], os.fsencode(sys.argv[1])):
        print("has", *(os.fsdecode(key + b"=" + value) for key, value in sorted(current.items())), flush=True)
