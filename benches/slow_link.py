"""Measures what the slow link of one node costs the clients of the other nodes, beside etcd.

Each server is on disk, with default settings, in a network namespace of its own. The servers get 200 writes a second:
half are puts, and half increments, of 1,000 keys each. A write's wait counts from when it was due. The links of the
clients are never slow.

  table  Each row has a new ring of three. Under load, one node dies, or its link becomes slow or narrow. In etcd, that
         is the leader. The clients use the two other nodes, and the measurement begins 10 s later. A row holds if no
         write fails, and if the p90 is at most twice that with the node dead, plus 20 ms.
  zones  Five nodes are in three zones that are 2, 30 and 80 ms apart, and all have clients. The run holds if no write
         fails and no node changes its choice of coordinators, both after the first 15 s.

The program needs Python 3.11, root, /dev/net/tun, `unshare`, `nsenter` and `ip`. It keeps the data in TMPDIR. Its exit
code is 1 unless everything holds for thrifty.
"""

import argparse
import asyncio
import itertools
import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from cluster.clients import Client, Http, RequestError
from cluster.network import enter_own_network, machines, slowed
from cluster.router import Link
from cluster.servers import BenchmarkError, Cluster, Etcd, Ring, Server

KEYS = 1000
"""The number of values, and of counters. Each node coordinates many, and writes rarely compete for one."""

DEAD = "dead"
ROUND_TRIPS_MS = {f"{it}ms": it for it in (0, 30, 100, 300, 700)} | {f"{it}s": it * 1000 for it in (1, 2, 4, 10)}
KBIT_PER_SECOND = {"1Mbit/s": 1000}
ROWS = [DEAD, *ROUND_TRIPS_MS, *KBIT_PER_SECOND]

WARM_UP = 1.0
"""Seconds of load before the link changes, so that it changes under open connections and running writes."""

ADAPT = 10.0
"""Seconds that a store has to adapt to the link."""

ZONES = ["a", "a", "b", "b", "c"]
APART_MS = {("a", "b"): 2, ("b", "c"): 30, ("a", "c"): 80}
"""The zone of each node, and the round trips between zones."""

CHOOSE = 15.0
"""Seconds that the nodes in zones have to choose their coordinators."""

LOOK_AGAIN = 5.0
"""Seconds between two readings of the metrics. They only tell when a choice has changed; a counter misses none."""

CHANGES = "thrifty_reroutings_total"
REROUTED = "thrifty_segments_rerouted"
SLOWEST_LINK = "thrifty_link_round_trip_seconds"
BROKEN_LINKS = "thrifty_links_broken"


@dataclass
class Writes:
    """The results of the measured writes."""

    waits_ms: list[float] = field(default_factory=list)
    """From when each write was due until its reply or its error."""
    errors: list[str] = field(default_factory=list)

    def percentile(self, percent: int) -> float:
        return sorted(self.waits_ms)[math.ceil(len(self.waits_ms) * percent / 100) - 1]

    def commonest_error(self) -> str:
        # Errors that differ only in ids, addresses and numbers are the same.
        errors = Counter(re.sub(r"\b[0-9a-f]{8,}\b|\d+([.:]\d+)*", "N", text) for text in self.errors)
        return errors.most_common(1)[0][0][:120] if errors else ""


class Load:
    """Writes that start on a fixed schedule, whether or not replies arrive."""

    def __init__(self, clients: Sequence[Client], rate: int, value_bytes: int) -> None:
        self.clients, self.rate, self.value = clients, rate, "x" * value_bytes
        self.measured: Writes | None = None
        """Where the writes that start now put their results."""

    async def run(self, tasks: asyncio.TaskGroup) -> None:
        begun = time.monotonic()
        for number in itertools.count():
            due = begun + number / self.rate
            # On a busy machine, even a sleep of no time would let the schedule fall behind.
            if due > time.monotonic():
                await asyncio.sleep(due - time.monotonic())
            tasks.create_task(self.write(number, due, self.measured or Writes()))

    async def write(self, number: int, due: float, results: Writes) -> None:
        turn, key = divmod(number // 2, KEYS)
        # Each key is written through all nodes in turn.
        client = self.clients[(turn + key) % len(self.clients)]
        try:
            await (client.increment(f"counter/{key}") if number % 2 else client.put(f"value/{key}", self.value))
        except RequestError as error:
            results.errors.append(str(error))
        results.waits_ms.append((time.monotonic() - due) * 1000)


def main() -> int:
    options = parse_options()
    if not (os.path.exists("/dev/net/tun") and enter_own_network("nsenter")):
        sys.exit("slow_link: can't make a network. That needs root, /dev/net/tun, unshare, nsenter and ip.")
    # Each write that waits has a connection.
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    signal.signal(signal.SIGTERM, lambda *_: signal.raise_signal(signal.SIGINT))

    busy = f", {options.busy} busy loops" if options.busy else ""
    load = f"{options.rate} writes a second, values of {options.value_bytes} bytes"
    print(f"{time.strftime('%F')}, {os.cpu_count()} cores{busy}, {load}\n", flush=True)
    has_held = False
    try:
        with busy_loops(options.busy):
            has_held = asyncio.run(zones(options) if options.mode == "zones" else table(options))
    except* BenchmarkError as errors:
        print(f"gave up: {errors.exceptions[0]}")
    except* KeyboardInterrupt:
        print("interrupted")
    return int(not has_held)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser("slow_link", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    stores = [Ring.name, Etcd.name]
    parser.add_argument("mode", nargs="?", choices=["table", "zones"], default="table", help="default: table")
    parser.add_argument("--programs", type=Path, required=True, help="the folder with storeserver")
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=ROWS, metavar="ROW", help=f"of {' '.join(ROWS)}")
    parser.add_argument("--stores", nargs="+", choices=stores, default=stores, help="of the table; default: both")
    parser.add_argument("--seconds", type=int, help="of a measurement; default: 6 for a row, 600 for zones")
    parser.add_argument("--rate", type=int, default=200, metavar="WRITES", help="per second; default: 200")
    parser.add_argument("--value-bytes", type=int, default=100, metavar="BYTES", help="default: 100")
    parser.add_argument("--busy", type=int, default=0, metavar="LOOPS", help="processes that only use a processor")
    parser.add_argument("--logs", type=Path, metavar="FOLDER", help="keep the logs of the servers there")
    options = parser.parse_args()
    if options.seconds is None:
        options.seconds = 600 if options.mode == "zones" else 6
    if min(options.seconds, options.rate) < 1:
        parser.error("--seconds and --rate must be at least 1")
    if options.mode == "zones":
        options.stores = [Ring.name]
    if Ring.name in options.stores and not os.access(options.programs / "storeserver", os.X_OK):
        parser.error(f"{options.programs} has no storeserver")
    if Etcd.name in options.stores and not shutil.which("etcd"):
        parser.error("etcd is not installed; install it, or use --stores thrifty")
    return options


async def table(options: argparse.Namespace) -> bool:
    """Prints each row once it is measured. Returns whether all rows of thrifty hold."""
    print("| store | the third node's link | errors | median in ms | p90 | limit | verdict | commonest error |")
    print("| --- " * 8 + "|")
    has_held = True
    for store in options.stores:
        # The limit of all rows comes from this one.
        dead = await measure_row(store, DEAD, options)
        limit = 2 * dead.percentile(90) + 20
        for row in dict.fromkeys([DEAD, *options.rows]):
            writes = dead if row == DEAD else await measure_row(store, row, options)
            holds = not writes.errors and writes.percentile(90) <= limit
            has_held &= holds or store != Ring.name
            link = re.sub(r"(\d+)", r"\1 ", row)
            print(
                f"| {store} | {link} | {len(writes.errors)} of {len(writes.waits_ms)} | {writes.percentile(50):.0f} "
                f"| {writes.percentile(90):.0f} | {limit:.0f} | {'holds' if holds else 'FAILS'} "
                f"| {writes.commonest_error()} |",
                flush=True,
            )
    return has_held


async def measure_row(store: str, row: str, options: argparse.Namespace) -> Writes:
    writes = Writes()
    async with started(store, [None] * 3, row.replace("/s", ""), options) as cluster:
        victim = await cluster.victim(2)
        healthy = [member for member in cluster.members if member is not victim]
        link = Link([victim.host], [it.host for it in healthy], ROUND_TRIPS_MS.get(row, 0), KBIT_PER_SECOND.get(row, 0))
        # The link stays slow until the last write has ended.
        with ExitStack() as fault:
            async with loaded(cluster, healthy, options) as load:
                await asyncio.sleep(WARM_UP)
                if await cluster.victim(2) is not victim:
                    raise BenchmarkError("etcd has changed its leader without a fault")
                if row == DEAD:
                    victim.signal(signal.SIGKILL)
                else:
                    await asyncio.to_thread(fault.enter_context, slowed([link]))
                await asyncio.sleep(ADAPT)
                load.measured = writes
                await asyncio.sleep(options.seconds)
    return writes


async def zones(options: argparse.Namespace) -> bool:
    """Prints a row for each node. Returns whether the run holds."""
    writes = Writes()
    async with started(Ring.name, ZONES, "zones", options) as ring:
        hosts = {zone: [it.host for it in ring.machines if it.zone == zone] for zone in ZONES}
        with slowed([Link(hosts[one], hosts[other], apart) for (one, other), apart in APART_MS.items()]):
            async with loaded(ring, ring.members, options) as load:
                await asyncio.sleep(CHOOSE)
                load.measured, begun = writes, time.monotonic()
                first = last = await asyncio.gather(*map(metrics, ring.members))
                while (left := begun + options.seconds - time.monotonic()) > 0:
                    await asyncio.sleep(min(left, LOOK_AGAIN))
                    before, last = last, await asyncio.gather(*map(metrics, ring.members))
                    for node, then, now in zip(ring.members, before, last, strict=True):
                        if now.get(CHANGES) != then.get(CHANGES):
                            seconds = CHOOSE + time.monotonic() - begun
                            print(f"after {seconds:.0f} s, {node.host} has changed its choice", file=sys.stderr)

    is_counted = all(CHANGES in it for it in first)
    changes = [now.get(CHANGES, 0) - then.get(CHANGES, 0) for then, now in zip(first, last, strict=True)]
    if is_counted:
        print("| node | zone | changes of coordinators | segments rerouted | slowest link in ms | broken links |")
        print("| --- " * 6 + "|")
        for machine, changed, now in zip(ring.machines, changes, last, strict=True):
            own = f'{BROKEN_LINKS}{{member="{machine.host}:'
            broken = sum(count for series, count in now.items() if series.startswith(own))
            print(
                f"| {machine.host} | {machine.zone} | {changed:.0f} | {now[REROUTED]:.0f} "
                f"| {now[SLOWEST_LINK] * 1000:.0f} | {broken:.0f} |"
            )
    else:
        print(f"The changes of coordinators are unknown, because these programs don't have {CHANGES}.")
    print(
        f"\n{len(writes.errors)} of {len(writes.waits_ms)} writes have failed in {options.seconds} s. "
        f"The median is {writes.percentile(50):.0f} ms, and the p90 {writes.percentile(90):.0f} ms."
    )
    if writes.errors:
        print(f"The commonest error is: {writes.commonest_error()}")
    holds = is_counted and not any(changes) and not writes.errors
    print(f"\nzones: {'HELD' if holds else 'NOT HELD'}")
    return holds


async def metrics(node: Server) -> dict[str, float]:
    """The value of each series, by its name and labels."""
    try:
        with Http(node.port, node.host) as client:
            lines = (await client.get_text("/metrics")).splitlines()
    except RequestError as error:
        raise BenchmarkError(f"could not read the metrics of {node.host}: {error}") from error
    samples = (line.rsplit(" ", 1) for line in lines if line and not line.startswith("#"))
    return {name: float(value) for name, value in samples}


@asynccontextmanager
async def started(
    store: str, zones: Sequence[str | None], title: str, options: argparse.Namespace
) -> AsyncIterator[Cluster]:
    """A settled cluster on new machines. A machine that was used before would remember the round trips of TCP."""
    with tempfile.TemporaryDirectory(prefix="slow-link-") as work, machines(zones) as made:
        cluster = Ring(Path(work), options.programs.resolve(), []) if store == Ring.name else Etcd(Path(work))
        cluster.machines = made
        try:
            await cluster.start(len(made))
            yield cluster
        except* BenchmarkError:
            print(cluster.last_words(), file=sys.stderr)
            raise
        finally:
            cluster.close()
            if options.logs:
                options.logs.mkdir(parents=True, exist_ok=True)
                for member in cluster.members:
                    shutil.copy(member.folder / "log", options.logs / f"{store}-{title}-{member.host}.log")


@asynccontextmanager
async def loaded(cluster: Cluster, members: Sequence[Server], options: argparse.Namespace) -> AsyncIterator[Load]:
    """Sends writes to these members. In the end, waits for all of them."""
    with ExitStack() as stack:
        clients = [stack.enter_context(cluster.client(member)) for member in members]
        load = Load(clients, options.rate, options.value_bytes)
        async with asyncio.TaskGroup() as tasks:
            schedule = tasks.create_task(load.run(tasks))
            yield load
            schedule.cancel()


@contextmanager
def busy_loops(count: int) -> Iterator[None]:
    """Each loop also ends by itself if this program is killed."""
    program = f"import os\nwhile os.getppid() == {os.getpid()}: pass"
    loops = [subprocess.Popen([sys.executable, "-c", program], stderr=subprocess.DEVNULL) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


if __name__ == "__main__":
    sys.exit(main())
