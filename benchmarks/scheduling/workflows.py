"""Recorded workflows as sleeping calls on six executors: ours and Dask's own scheduler in turns.

    python -m benchmarks.scheduling.workflows FOLDER [--seconds 10] [--rounds 3] [--as-dask-graph]

FOLDER has a JSON file for each workflow: a list of tasks, parents first. A task is `[function, seconds,
parents]`, with the number of its program and the positions of its parents. The manual's figures are for six
runs from WfInstances (WfCommons project, doi:10.5281/zenodo.12510982, LGPL-3.0), which are not included here.

The sleeps are scaled so that the lower bound of each makespan is `--seconds`. The *model* has no overhead,
and starts the ready task with the longest remaining path, by the mean time of each function. A first run lets
both schedulers learn these times, and may take 1.1 times the model's makespan on average. The later runs may
take 1.08 times as long, and no longer than with Dask. Each row ends with the machine's load average.
"""

from __future__ import annotations

import argparse
import heapq
import json
import os
import statistics
import time
import uuid
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import distributed
from dask.base import compute
from dask.delayed import delayed

import ray_sched
from benchmarks.harness.bench import Check, home_for_ray
from benchmarks.harness.scheduler import Scheduler

IP: Final = "127.0.13.7"
EXECUTORS: Final = 6
MODEL_LIMIT: Final = 1.08
FIRST_LIMIT: Final = 1.1


class Task(NamedTuple):
    function: int
    seconds: float
    parents: list[int]


def paths_of(tasks: list[Task], seconds: list[float]) -> list[float]:
    """Return the longest path from the start of each task to the end of the workflow."""
    paths = [*seconds]
    for position in reversed(range(len(tasks))):
        for parent in tasks[position].parents:
            paths[parent] = max(paths[parent], seconds[parent] + paths[position])
    return paths


def read(file: Path, bound_s: float) -> list[Task]:
    """Return a workflow whose makespan has this lower bound."""
    tasks = [Task(*each) for each in json.loads(file.read_text())]
    seconds = [task.seconds for task in tasks]
    scale = bound_s / max(*paths_of(tasks, seconds), sum(seconds) / EXECUTORS)
    return [task._replace(seconds=task.seconds * scale) for task in tasks]


def model_s(tasks: list[Task]) -> float:
    by_function = defaultdict[int, list[float]](list)
    for task in tasks:
        by_function[task.function].append(task.seconds)
    paths = paths_of(tasks, [statistics.mean(by_function[task.function]) for task in tasks])
    waiting = sorted(range(len(tasks)), key=lambda position: -paths[position])
    running: list[tuple[float, int]] = []
    now, done = 0.0, set[int]()
    while waiting or running:
        ready = [position for position in waiting if done.issuperset(tasks[position].parents)]
        for position in ready[: EXECUTORS - len(running)]:
            waiting.remove(position)
            heapq.heappush(running, (now + tasks[position].seconds, position))
        now, position = heapq.heappop(running)
        done.add(position)
    return now


def sleeper(name: str) -> Callable[..., None]:
    def sleep(seconds: float, *parents: None) -> None:
        time.sleep(seconds)

    sleep.__name__ = sleep.__qualname__ = name
    return sleep


def as_futures_s(functions: dict[int, Any], tasks: list[Task]) -> float:
    began = time.perf_counter()
    futures: list[Any] = []
    for task in tasks:
        futures.append(functions[task.function](task.seconds, *[futures[each] for each in task.parents]))
    for future in futures:
        future.result()
    return time.perf_counter() - began


def as_graph_s(scheduler: Any, names: dict[int, str], tasks: list[Task]) -> float:
    nodes: list[Any] = []
    functions = {number: delayed(sleeper(name)) for number, name in names.items()}
    for task in tasks:
        key = f"{names[task.function]}-{uuid.uuid4().hex}"
        parents = [nodes[each] for each in task.parents]
        nodes.append(functions[task.function](task.seconds, *parents, dask_key_name=key))
    began = time.perf_counter()
    compute(*nodes, scheduler=scheduler)  # type: ignore[no-untyped-call]
    return time.perf_counter() - began


def compare(
    file: Path, client: ray_sched.Client, rival: Any, options: argparse.Namespace
) -> tuple[float, float]:
    """Print the row of a workflow. Return our makespan over the model's, in the first run and later."""
    tasks, workflow = read(file, options.seconds), file.stem.partition("-")[0]
    names = {task.function: f"{workflow}_step{task.function}" for task in tasks}
    ours: Callable[[], float] = partial(as_graph_s, client, names, tasks)
    if not options.as_dask_graph:
        functions = {number: client.function(sleeper(name), name=name) for number, name in names.items()}
        ours = partial(as_futures_s, functions, tasks)
    model, first_s = model_s(tasks), ours()
    row = f"{workflow:<12} model {model:.2f} s, first run {first_s:.2f} s"
    ours_s = first_s
    if options.rounds:
        as_graph_s(rival, names, tasks)
        later = [(ours(), as_graph_s(rival, names, tasks)) for _ in range(options.rounds)]
        ours_s, dask_s = map(statistics.median, zip(*later, strict=True))
        row += f", later {ours_s:.2f} s, Dask {dask_s:.2f} s; "
        row += str(Check("times Dask", ours_s / dask_s, 1.0, at_least=False))
    print(f"{row}; load {os.getloadavg()[0]:.1f}", flush=True)
    return first_s / model, ours_s / model


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.workflows", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--seconds", type=float, default=10.0, help="the lower bound of each makespan")
    parser.add_argument("--rounds", type=int, default=3, help="the number of runs after the first")
    parser.add_argument("--as-dask-graph", action="store_true", help="ours gets Dask's graph, not futures")
    options = parser.parse_args()
    if not (files := sorted(options.folder.glob("*.json"))):
        parser.error(f"{options.folder} has no JSON files: name a folder with workflows")
    workers: Any = {"n_workers": EXECUTORS, "threads_per_worker": 1, "dashboard_address": None}
    with home_for_ray() as home:
        os.environ["HOME"] = home
        with Scheduler(IP, EXECUTORS) as group:
            group.await_executors(EXECUTORS)
            with ray_sched.connect(IP) as client, distributed.Client(host="127.0.0.1", **workers) as rival:
                [*client.map(sleeper("warm_up"), [2.0] * EXECUTORS)]  # the model starts no process either
                ratios = [compare(file, client, rival, options) for file in files]
    first, later = map(statistics.mean, zip(*ratios, strict=True))
    print(Check("the first run on average, times the model", first, FIRST_LIMIT, at_least=False))
    if options.rounds:
        print(Check("later runs on average, times the model", later, MODEL_LIMIT, at_least=False))


if __name__ == "__main__":
    main()
