"""Tasks that end together share a status, and a task that blocks the loop does not hold it back."""

from __future__ import annotations

import asyncio
import threading

import ray_sched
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
