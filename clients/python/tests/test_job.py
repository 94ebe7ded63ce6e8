"""A request needs a task only if it waits for more than its answer."""

import asyncio

import pytest

from thrifty._core import thread
from thrifty._core.job import Job, Wakeup


async def has_task_after_a_wakeup(*, at_once: bool) -> bool:
    wakeup = Wakeup()
    asyncio.get_running_loop().call_soon(lambda: wakeup.set(at_once=at_once))
    await wakeup
    return asyncio.current_task() is not None


@pytest.mark.parametrize("at_once", [False, True])
def test_task_begins_only_with_a_wait_for_a_future(at_once: bool) -> None:
    async def work() -> list[bool]:
        before = await has_task_after_a_wakeup(at_once=at_once)
        await asyncio.sleep(0.001)
        return [before, await has_task_after_a_wakeup(at_once=at_once)]

    assert thread.run(work(), is_one_request=True) == [False, True]


@pytest.mark.parametrize("needs_task", [False, True])
def test_cancelled_job_cleans_up_and_goes_no_further(needs_task: bool) -> None:
    steps: list[str] = []

    async def check() -> None:
        wakeup, ended = Wakeup(), asyncio.Event()

        async def work() -> None:
            try:
                await (asyncio.Event().wait() if needs_task else wakeup)
                steps.append("went on")
            finally:
                steps.append("cleaned up")
                ended.set()

        job = Job(work())
        loop = asyncio.get_running_loop()
        loop.call_soon(job.step)
        loop.call_soon(job.cancel)
        loop.call_soon(wakeup.set)
        await ended.wait()

    thread.run(check())
    assert steps == ["cleaned up"]
