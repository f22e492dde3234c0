"""A graph of tiny calls: ours and Dask's own scheduler in turns, each with three processes.

    python -m benchmarks.calls.graphs [--calls 100000] [--rounds 3]

The graph is a tree: each leaf adds two numbers, and each other task adds up ten results. Dask's synchronous
scheduler shows what the graph costs without any message.
"""

from __future__ import annotations

import argparse
import operator
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from dask._task_spec import List, Task, TaskRef
from dask.delayed import Delayed

import ray_sched
from benchmarks.calls.users import EXECUTORS, IP, SETTLE_S, compare, start_dask
from benchmarks.harness import report
from benchmarks.harness.bench import Result, is_chosen
from benchmarks.harness.scheduler import Scheduler

CALLS: Final = 100_000
ROUNDS: Final = 3
WARM_UP_CALLS: Final = 500
FAN_IN: Final = 10
LIMIT: Final = 0.2


def tree(calls: int) -> tuple[Any, int]:
    """Return a collection with about so many tasks, and its value. Its keys are new: no cache has them."""
    token, leaves = uuid.uuid4().hex, calls - calls // FAN_IN
    level = [Task((f"add-{token}", number), operator.add, number, 1) for number in range(leaves)]
    tasks = [*level]
    while len(level) > 1:
        groups = [level[start : start + FAN_IN] for start in range(0, len(level), FAN_IN)]
        level = [
            Task((f"sum-{token}", len(tasks) + number), sum, List(*[TaskRef(each.key) for each in group]))
            for number, group in enumerate(groups)
        ]
        tasks += level
    collection = Delayed(level[0].key, {task.key: task for task in tasks})  # type: ignore[no-untyped-call]
    return collection, leaves * (leaves + 1) // 2


def compute_ms(scheduler: Any, calls: int) -> float:
    collection, right = tree(calls)
    began = time.perf_counter()
    assert collection.compute(scheduler=scheduler) == right
    return (time.perf_counter() - began) * 1e3


def measure(only: str, calls: int = CALLS, rounds: int = ROUNDS) -> Iterator[Result]:
    """Yield the row if its name contains `only`."""
    row = f"a graph of {calls:,} tiny calls"
    if not is_chosen(row, only):
        return
    with ExitStack() as running:
        running.enter_context(Scheduler(IP, EXECUTORS)).await_executors(EXECUTORS)
        time.sleep(SETTLE_S)
        schedulers = {
            "ours": running.enter_context(ray_sched.connect(IP)),
            "Dask": running.enter_context(start_dask()),
            "synchronous": "sync",
        }
        for scheduler in schedulers.values():
            compute_ms(scheduler, WARM_UP_CALLS)
        contenders: Any = {name: partial(compute_ms, each, calls) for name, each in schedulers.items()}
        yield compare(row, contenders, {"Dask": LIMIT}, rounds)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.calls.graphs", description=__doc__)
    parser.add_argument("--calls", type=int, default=CALLS)
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    options = parser.parse_args()
    for result in measure("", options.calls, options.rounds):
        print(report.line(result))
