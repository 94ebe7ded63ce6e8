"""The background thread, whose event loop does the work of all clients of this process.

`AsyncClient` uses it too. So its leases are renewed while the caller's loop is blocked, and gRPC sees only one loop.
"""

import asyncio
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import TypeVar

from .._errors import InvalidError

T = TypeVar("T")

# gRPC's fork handlers don't work with its asyncio API. They crash even children that never use gRPC. It reads this
# variable once, at the first channel of the process, and that may belong to another library.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

_mutex = threading.Lock()
_loop: asyncio.AbstractEventLoop | None = None
_pid: int | None = None


def submit(work: Coroutine[None, None, T]) -> Future[T]:
    """Runs a coroutine in the thread. The first call starts the thread."""
    try:
        check_not_forked()
        _check_not_patched()
    except InvalidError:
        work.close()
        raise
    return asyncio.run_coroutine_threadsafe(work, _loop or _start())


def check_not_forked() -> None:
    if _pid not in (None, os.getpid()):
        raise InvalidError(
            "this process was forked after its parent had used thrifty, and gRPC does not survive that: "
            'send the first request after the fork, or use multiprocessing.get_context("spawn")'
        )


def clean_up(work: Callable[[], Coroutine[None, None, None]]) -> Future[None]:
    """Like `submit`, but does nothing before the thread's start, after a fork, among greenlets, and at exit."""
    if _loop and _pid == os.getpid() and not sys.is_finalizing() and not _patcher():
        return submit(work())
    skipped: Future[None] = Future()
    skipped.set_result(None)
    return skipped


def _check_not_patched() -> None:
    if patcher := _patcher():
        raise InvalidError(
            f"nothing was done, because {patcher} has patched this process, and gRPC would block it for ever: "
            "use real threads (gunicorn -k gthread) or asyncio, or connect with redis-py to the same address"
        )


def _patcher() -> str | None:
    """The library that has replaced threads or selectors with its greenlets. gRPC's poller never yields to those."""
    if (gevent := sys.modules.get("gevent.monkey")) and any(map(gevent.is_module_patched, ("threading", "selectors"))):
        return "gevent"
    if (eventlet := sys.modules.get("eventlet.patcher")) and eventlet.is_monkey_patched("thread"):
        return "eventlet"
    return None


def _start() -> asyncio.AbstractEventLoop:
    global _loop, _pid
    with _mutex:
        if not _loop:
            loop = asyncio.new_event_loop()
            threading.Thread(target=loop.run_forever, name="thrifty", daemon=True).start()
            _pid, _loop = os.getpid(), loop
        return _loop
