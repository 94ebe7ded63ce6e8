"""What the programs for Celery and RQ share. jobs.py describes their modes and their lines."""

import os
import sys
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

SENTINELS = [(host, int(port)) for host, port in (it.split(":") for it in os.environ["SENTINELS"].split())]


def main(push: Callable[[int, float], None], work: Callable[[], None], stored: Callable[[], Iterable[int]]) -> None:
    match sys.argv[1]:
        case "push":
            produce(push)
        case "work":
            work()
        case "stored":
            print(*stored())


def run(number: int, seconds: float) -> None:
    """The body of a job."""
    report(f"begun {number} {time.monotonic()}")
    time.sleep(seconds)
    report(f"done {number}")


def produce(push: Callable[[int, float], None]) -> None:
    def push_and_report(number: int, seconds: float) -> None:
        began = time.monotonic()
        try:
            push(number, seconds)
        except Exception as error:
            print(repr(error), file=sys.stderr)
            report(f"failed {number}")
        else:
            report(f"pushed {number} {began}")

    # The benchmark limits the pushes that run at once, and a thread starts only when all others are busy.
    with ThreadPoolExecutor(max_workers=64) as threads:
        for number, seconds in map(str.split, sys.stdin):
            threads.submit(push_and_report, int(number), float(seconds))


def report(line: str) -> None:
    # One write keeps the lines of threads and processes apart. Celery also redirects `sys.stdout`.
    os.write(1, f"{line}\n".encode())
