"""A router that makes links slow, for kernels without netem: `python3 router.py LINKS`.

LINKS is a JSON list of objects with the fields of `Link`. The kernel forwards all packets of this network namespace.
Routing rules send those of a slow link to a TUN device. This program reads them there, and writes each back when it is
due. Other packets never leave the kernel.

It changes the routing of its network namespace, so start it in one that serves no other purpose. It prints a line once
the links are slow. When its standard input closes, it ends, and the links are fast again.

The torture test runs this file, too. So it imports nothing from the other benchmarks.
"""

import contextlib
import fcntl
import heapq
import itertools
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

DEVICE = "router"
TABLE = 100
"""The routing table that sends everything to the device."""

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""From linux/if_tun.h."""

MTU = 1500
"""The kernel splits what it sends to the device into packets of at most so many bytes."""

ADDRESSES = slice(12, 20)
"""The bytes of an IPv4 header with the source and the destination."""

BUFFER = 0.1
"""A narrow link queues packets for so many seconds, and drops further ones."""

DEVICE_QUEUE = 10_000
"""The packets that may wait for this program. A burst of a few megabytes fits."""

BATCH = 64
"""After reading so many packets, the router delivers those that are due."""

NICENESS = -10
"""A real network doesn't become slower when the processors of the nodes are busy."""


@dataclass(frozen=True)
class Link:
    """The path between two groups of IPv4 addresses. Each direction has the whole bandwidth."""

    one_side: list[str]
    other_side: list[str]
    round_trip_ms: float = 0
    kbit_per_second: float = 0
    """0 means no limit."""
    largest_packet: int = MTU
    """Larger packets vanish, and their sender gets no error."""


class Direction:
    """One direction of a link."""

    def __init__(self, link: Link) -> None:
        self.link = link
        self.busy_until = 0.0

    def arrival(self, size: int, now: float) -> float | None:
        """When a packet that is sent now arrives. `None` if it is dropped."""
        if size > self.link.largest_packet or self.busy_until > now + BUFFER:
            return None
        sending = size * 8 / (self.link.kbit_per_second * 1000) if self.link.kbit_per_second else 0
        self.busy_until = max(self.busy_until, now) + sending
        return self.busy_until + self.link.round_trip_ms / 2 / 1000


def main() -> None:
    directions: dict[tuple[str, str], Direction] = {}
    for link in (Link(**fields) for fields in json.loads(sys.argv[1])):
        directions |= dict.fromkeys(itertools.product(link.one_side, link.other_side), Direction(link))
        directions |= dict.fromkeys(itertools.product(link.other_side, link.one_side), Direction(link))
    with contextlib.suppress(PermissionError):
        os.nice(NICENESS)

    device = open_device()
    # The first rule keeps a packet that this program has written from returning to it.
    rules = [f"priority 1 iif {DEVICE} lookup main"]
    rules += [f"priority 2 from {source} to {destination} lookup {TABLE}" for source, destination in directions]
    ip([f"rule add {rule}" for rule in rules])
    try:
        print("ready", flush=True)
        forward(device, {b"".join(map(socket.inet_aton, pair)): it for pair, it in directions.items()})
    finally:
        ip([f"rule del {rule}" for rule in rules])


def open_device() -> int:
    """The device and its route last as long as this process."""
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", DEVICE.encode(), IFF_TUN | IFF_NO_PI))
    # The filter of reverse paths would drop a packet that comes from the device instead of from its sender.
    for setting in Path("/proc/sys/net/ipv4/conf").glob("*/rp_filter"):
        setting.write_text("0")
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    ip([f"link set {DEVICE} mtu {MTU} txqueuelen {DEVICE_QUEUE} up", f"route add default dev {DEVICE} table {TABLE}"])
    return device


def forward(device: int, directions: dict[bytes, Direction]) -> None:
    """Delays packets until the standard input closes."""
    in_flight: list[tuple[float, int, bytes]] = []
    order = itertools.count()
    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else None
        if sys.stdin in select.select([device, sys.stdin], [], [], timeout)[0]:
            return
        with contextlib.suppress(BlockingIOError):
            for _ in range(BATCH):
                packet = os.read(device, MTU)
                # The kernel also sends packets of its own to a new device.
                direction = directions.get(packet[ADDRESSES])
                if direction and (arrival := direction.arrival(len(packet), time.monotonic())):
                    heapq.heappush(in_flight, (arrival, next(order), packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            os.write(device, heapq.heappop(in_flight)[2])


def ip(commands: list[str], launcher: Sequence[str] = ()) -> None:
    subprocess.run([*launcher, "ip", "-batch", "-"], input="\n".join(commands) + "\n", text=True, check=True)


if __name__ == "__main__":
    main()
