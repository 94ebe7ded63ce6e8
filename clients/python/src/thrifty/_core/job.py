"""A coroutine that a thread waits for. That of one request needs no task, as long as it only waits for its answer.

A task costs three turns of the event loop: one to start, one to go on, and one to report its end. `Job.step` runs the
coroutine directly from the callbacks instead. If that waits for anything but a `Wakeup`, such as a connection or the
pause before a retry, a task carries on with it.
"""

import asyncio
import threading
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import CancelledError
from typing import Any, TypeVar

T = TypeVar("T")


class Wakeup:
    """An event for one waiter. Each wait clears it."""

    def __init__(self) -> None:
        self.step: Callable[[], None] | None = None  # Set while a job without a task waits.
        self._future: asyncio.Future[None] | None = None  # Set while a task waits.
        self._is_set = False

    def set(self, *, at_once: bool = False) -> None:
        """With `at_once`, the waiter may go on before this returns."""
        self._is_set = True
        step, self.step = self.step, None
        if step and at_once:
            step()
        elif step:
            asyncio.get_running_loop().call_soon(step)
        elif self._future and not self._future.done():
            self._future.set_result(None)

    def __await__(self) -> Generator[Any, None, None]:
        if not self._is_set and asyncio.current_task():
            self._future = asyncio.get_running_loop().create_future()
            yield from self._future
        elif not self._is_set:
            yield self
        self._is_set = False


class Job(Coroutine[Any, None, T]):
    """Only `wait` and `result` are for the waiting thread. To its task, it looks like the rest of its coroutine."""

    def __init__(self, work: Coroutine[Any, None, T]) -> None:
        self._work = work
        self._awaited: list[object] = []  # What `step` has got from the coroutine, and the task has not seen.
        self._task: asyncio.Task[T] | None = None
        self._is_cancelled = False
        self._error: BaseException | None = None
        self._done = threading.Lock()  # It costs much less than a future.
        self._done.acquire()

    def wait(self) -> None:
        self._done.acquire()

    def result(self) -> T:
        if self._task and self._task.cancelled():
            raise CancelledError
        if self._task:
            return self._task.result()
        if self._error:
            raise self._error
        return self._value

    def start_task(self) -> None:
        self._task = asyncio.create_task(self)
        self._task.add_done_callback(lambda _: self._done.release())

    def step(self) -> None:
        """The coroutine must not need a current task before it first waits for a future, as `wait_for` does."""
        if self._is_cancelled:
            return
        try:
            awaited = self._work.send(None)
        except StopIteration as end:
            self._value: T = end.value
        except BaseException as error:
            self._error = error
        else:
            if isinstance(awaited, Wakeup):
                awaited.step = self.step
            else:
                self._awaited.append(awaited)
                self.start_task()
            return
        self._done.release()

    def cancel(self) -> None:
        if not self._task:
            self._is_cancelled = True
            self._work.close()
        elif not self._task.cancel() and not self._task.cancelled():
            self._task.exception()  # Otherwise asyncio would log it.

    def send(self, value: None, /) -> Any:
        return self._awaited.pop() if self._awaited else self._work.send(value)

    def throw(self, *error: Any) -> Any:
        self._awaited.clear()
        return self._work.throw(*error)

    def close(self) -> None:
        self._work.close()

    def __await__(self) -> Generator[Any, None, T]:
        raise TypeError("only its own task runs a job")
