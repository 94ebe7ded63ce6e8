"""What the programs of queues.sh in Python share."""

import os
import time
from collections.abc import Callable

NODES = [(host, int(port)) for host, port in (node.split(":") for node in os.environ["SENTINELS"].split())]
SENTINEL_TIMEOUTS = {"socket_timeout": 1, "socket_connect_timeout": 1}

BACKLOG = int(os.environ["BACKLOG"])
"""The jobs that `fill` leaves."""

BATCH = 500
"""The library itself pushes so many of them. The others are copies in its format, with one push for each batch."""

DRAINED = 100
"""The jobs that `resume` takes of them."""

DELAY = 4
"""Seconds until the job of `delay` is due. The master fails before."""

TIMEOUT = 60
"""Seconds that a job may take, with a failover."""


def wait_until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not holds():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)
