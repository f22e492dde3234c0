"""What a task that blocks the event loop means for the tasks beside it."""

from __future__ import annotations

import asyncio
import gc
import threading

import pytest

import ray_sched
from ray_sched.errors import TimeLimitError
from ray_sched.testing import local_group
from tests.waiting import WAIT_S

gate = asyncio.Event()
is_waiting, may_end = threading.Event(), threading.Event()


async def ends_first() -> str:
    is_waiting.set()
    await gate.wait()
    return "first"


async def blocks_next() -> bool:
    gate.set()
    for _ in range(2):  # the other task wakes up, and then its end is noted
        await asyncio.sleep(0)
    return may_end.wait(WAIT_S)


def test_a_result_arrives_while_another_task_blocks_the_loop() -> None:
    with local_group({"executor.count": 1}):
        first = ray_sched.function(ends_first)()
        assert is_waiting.wait(WAIT_S)
        blocking = ray_sched.function(blocks_next)()
        assert first.result(WAIT_S / 2) == "first"
        may_end.set()
        assert blocking.result(WAIT_S)


is_blocking, may_unblock, has_run = threading.Event(), threading.Event(), threading.Event()


async def blocks() -> bool:
    await asyncio.sleep(0.01)  # so that the executor takes further calls
    is_blocking.set()
    return may_unblock.wait(WAIT_S)


async def runs() -> None:
    has_run.set()


def test_a_task_that_is_stopped_before_its_first_step_gives_no_warning(
    recwarn: pytest.WarningsRecorder,
) -> None:
    with local_group({"executor.count": 1}):
        blocking = ray_sched.function(blocks)()
        assert is_blocking.wait(WAIT_S)
        late = ray_sched.function(runs, time_limit_s=0.1)()
        assert isinstance(late.exception(WAIT_S), TimeLimitError)
        may_unblock.set()
        assert blocking.result(WAIT_S)
    gc.collect()
    assert not has_run.is_set()
    assert not [each for each in recwarn if "never awaited" in str(each.message)]


reused, arrived, all_there = [0], [], asyncio.Event()


async def fill(number: int) -> list[int]:
    arrived.append(number)
    if len(arrived) == 3:
        all_there.set()
    await all_there.wait()  # so the tasks end in one turn of the loop
    reused[0] = number
    return reused


def test_a_result_is_pickled_before_another_task_changes_it() -> None:
    with local_group({"executor.count": 1}):
        futures = [*map(ray_sched.function(fill), range(3))]
        assert [each.result(WAIT_S) for each in futures] == [[0], [1], [2]]
