"""Network namespaces for a benchmark and for its servers. They need root, iproute2 and util-linux."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict
from pathlib import Path

from . import router
from .router import Link, ip
from .servers import BenchmarkError, Machine

OUTER_NETWORK = "BENCHMARK_OUTER_NETWORK"
"""This variable has the network namespace that the benchmark was started in, once it has left that."""


def enter_own_network(*needed: str) -> bool:
    """Starts this program again in a new network namespace, so that its routes and rules can't affect anything else.

    Returns whether it runs there. It doesn't without root, or if one of the `needed` programs is missing.
    """
    network = os.readlink("/proc/self/ns/net")
    if os.environ.get(OUTER_NETWORK, network) != network:
        ip(["link set lo up"])
        return True
    if os.geteuid() != 0 or not all(map(shutil.which, ["unshare", "ip", *needed])):
        return False
    if subprocess.run(["unshare", "--net", "true"], capture_output=True).returncode == 0:
        words = ["unshare", "--net", sys.executable, *sys.orig_argv[1:]]
        os.execvpe("unshare", words, os.environ | {OUTER_NETWORK: network})
    return False


@contextmanager
def machines(zones: Sequence[str | None]) -> Iterator[list[Machine]]:
    """A new machine for each of these zones. Call `enter_own_network` first.

    Each machine is a network namespace with a cable to that of the benchmark, which forwards packets between them.
    """
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    with ExitStack() as stack:
        yield [stack.enter_context(machine(number, zone)) for number, zone in enumerate(zones, 1)]


@contextmanager
def machine(number: int, zone: str | None) -> Iterator[Machine]:
    # RFC 2544 reserves these addresses for benchmarks.
    cable, gateway, host = f"cable{number}", f"198.18.{number}.1", f"198.18.{number}.2"
    with helper("a network namespace", ["unshare", "--net", "sh", "-c", "echo ready; exec cat"]) as holder:
        launcher = ("nsenter", "--net", "--target", str(holder))
        ip([f"link add {cable} type veth peer name eth0 netns {holder}"])
        try:
            ip([f"address add {gateway}/24 dev {cable}", f"link set {cable} up"])
            inside = ["link set lo up", f"address add {host}/24 dev eth0", "link set eth0 up"]
            ip([*inside, f"route add default via {gateway}"], launcher)
            yield Machine(host, launcher, zone)
        finally:
            # The kernel removes a namespace in the background, and the next machine needs this name at once.
            ip([f"link del {cable}"])


@contextmanager
def slowed(links: Sequence[Link]) -> Iterator[None]:
    """Makes these links between machines slow. The benchmark's own connections stay fast."""
    with helper("the router", [sys.executable, router.__file__, json.dumps([asdict(link) for link in links])]):
        yield


@contextmanager
def helper(what: str, words: list[str]) -> Iterator[int]:
    """Runs a program that prints a line when it is ready, and ends when its input closes. Yields its process id."""
    # In a session of its own, it gets no Ctrl-C, and lasts until the benchmark has cleaned up.
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as process:
        if not (process.stdout and process.stdout.readline()):
            raise BenchmarkError(f"could not start {what}")
        yield process.pid
        if process.poll() is not None:
            raise BenchmarkError(f"{what} has ended during the measurement")
