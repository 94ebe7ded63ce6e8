"""The producer and the workers of one library, and what they report.

The program of each library, in `programs`, finds the Sentinels in the variable SENTINELS. It has three modes:

  push    For each line `NUMBER SECONDS` of its input, it pushes a job that sleeps for so long. It prints
          `pushed NUMBER TIME` with the time at which the push began, or `failed NUMBER`.
  work    It runs jobs, and prints `begun NUMBER TIME` and `done NUMBER` for each.
  stored  It prints the numbers of the unfinished jobs that the store has, and ends.
"""

import asyncio
import itertools
import os
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from cluster.servers import GIVE_UP_AFTER, BenchmarkError, command

WORKERS = 4
"""Processes of each library."""

MAX_PUSHES = 8
"""Pushes that run at once."""

RESTART_DELAY = 1.0
"""Seconds until a worker that has ended starts again, as under a supervisor. RQ's workers end on most errors."""


@dataclass(frozen=True)
class Library:
    name: str
    interpreter: str
    program: str
    concurrency: int
    """The jobs that one worker runs at once. Its program has the same number."""
    is_atomic: bool
    """Whether one command takes a job from the queue and notes it elsewhere."""


LIBRARIES = [
    Library("BullMQ", "node", "with_bullmq.mjs", concurrency=4, is_atomic=True),
    Library("RQ", "python/bin/python", "with_rq.py", concurrency=1, is_atomic=True),
    Library("Celery", "python/bin/python", "with_celery.py", concurrency=1, is_atomic=False),
]


class Jobs:
    """The jobs of one library on one cluster. Each has a number."""

    def __init__(self, library: Library, folder: Path, sentinels: list[str], log: Path) -> None:
        self.library = library
        self.log = log
        self.words = [
            "env",
            "-C",
            str(folder),
            f"SENTINELS={' '.join(sentinels)}",
            library.interpreter,
            library.program,
        ]
        self.numbers = itertools.count()
        self.requests: asyncio.Queue[str] = asyncio.Queue()
        self.changed = asyncio.Event()
        self.pushing: set[int] = set()
        self.pushed: dict[int, float] = {}
        """When the push of each acknowledged job began."""
        self.begun: dict[int, float] = {}
        """When a worker first began each job."""
        self.done: Counter[int] = Counter()
        """How often each job has run to its end."""
        self.unfinished: set[int] = set()
        """Acknowledged jobs that are not done."""
        self.failed = 0
        """Pushes that have raised an error."""
        self.ready_workers = 0
        """Worker processes that have begun a job."""

    def push(self, seconds: float = 0) -> int:
        """Asks the producer for a job that takes so long. Returns its number."""
        number = next(self.numbers)
        self.pushing.add(number)
        self.requests.put_nowait(f"{number} {seconds}\n")
        return number

    def may_push(self) -> bool:
        return len(self.pushing) < MAX_PUSHES

    def is_idle(self) -> bool:
        return not self.pushing and not self.unfinished

    async def until(self, what: str, holds: Callable[[], bool]) -> None:
        """Checks the condition after each report. Only one task may wait at a time."""
        try:
            async with asyncio.timeout(GIVE_UP_AFTER):
                while not holds():
                    self.changed.clear()
                    await self.changed.wait()
        except TimeoutError:
            last_lines = "\n".join(self.log.read_text(errors="replace").splitlines()[-10:])
            raise BenchmarkError(f"{self.library.name} waited in vain until {what}:\n{last_lines}") from None

    async def stored(self) -> set[int]:
        return set(map(int, (await command(*self.words, "stored")).split()))

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Runs the producer and the workers."""
        tasks = [asyncio.create_task(self.produce()), *(asyncio.create_task(self.work()) for _ in range(WORKERS))]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
            for task in tasks:
                with suppress(asyncio.CancelledError):
                    await task

    async def produce(self) -> None:
        async def forward(stdin: asyncio.StreamWriter) -> None:
            while True:
                stdin.write((await self.requests.get()).encode())

        async with self.process("push") as (stdin, stdout):
            forwarding = asyncio.create_task(forward(stdin))
            try:
                async for line in stdout:
                    self.note(line)
            finally:
                forwarding.cancel()

    async def work(self) -> None:
        while True:
            async with self.process("work") as (_, stdout):
                if line := await stdout.readline():
                    self.ready_workers += 1
                    self.note(line)
                async for line in stdout:
                    self.note(line)
            await asyncio.sleep(RESTART_DELAY)

    @asynccontextmanager
    async def process(self, mode: str) -> AsyncIterator[tuple[asyncio.StreamWriter, asyncio.StreamReader]]:
        pipe = asyncio.subprocess.PIPE
        with self.log.open("a") as log:
            process = await asyncio.create_subprocess_exec(
                *self.words, mode, stdin=pipe, stdout=pipe, stderr=log, process_group=0
            )
        assert process.stdin
        assert process.stdout
        try:
            yield process.stdin, process.stdout
        finally:
            # Workers have children.
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            await process.communicate()

    def note(self, line: bytes) -> None:
        match line.decode().split():
            case ["pushed", number, began]:
                self.pushing.remove(int(number))
                self.pushed[int(number)] = float(began)
                if int(number) not in self.done:
                    self.unfinished.add(int(number))
            case ["failed", number]:
                self.pushing.remove(int(number))
                self.failed += 1
            case ["begun", number, moment]:
                self.begun.setdefault(int(number), float(moment))
            case ["done", number]:
                self.done[int(number)] += 1
                self.unfinished.discard(int(number))
            case _:
                # RQ logs warnings to its standard output.
                with self.log.open("ab") as log:
                    log.write(line)
        self.changed.set()

    async def warm_up(self) -> None:
        """Waits until each worker has run a job."""
        began = time.monotonic()
        while self.ready_workers < WORKERS:
            if time.monotonic() - began > GIVE_UP_AFTER:
                raise BenchmarkError(f"only {self.ready_workers} workers of {self.library.name} get jobs")
            # These take long enough that no worker can run all of them.
            for _ in range(WORKERS * self.library.concurrency):
                self.push(0.1)
            await self.until("the first jobs are done", self.is_idle)
        self.failed = 0
