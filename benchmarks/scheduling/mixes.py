"""The shares of programs with different shapes of work, on a real group of four executors.

    python -m benchmarks.scheduling.mixes [--seconds 20] [MIX ...]

Each program is a process that keeps a backlog of sleeping calls. Programs that occupy a process together get
equal parts of its time. Each must get 0.8 of its share of all the time that the calls have had.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import FIRST_COMPLETED, ProcessPoolExecutor, wait
from functools import partial
from typing import Any, Final, NamedTuple

import ray_sched
from benchmarks.harness.bench import Check, home_for_ray
from benchmarks.harness.scheduler import Scheduler
from benchmarks.scheduling.mix_tasks import Spans, occupy, occupy_async, occupy_nested

IP: Final = "127.0.13.8"
EXECUTORS: Final = 4
AT_ONCE: Final = 10
WARM_UP_S: Final = 5.0
LEAST: Final = 0.8


class Program(NamedTuple):
    shape: str
    seconds: float
    share: float
    priority: int = 0


MIXES: Final = {
    "nested": [Program("nested", 0.3, 1 / 3), Program("plain", 0.05, 1 / 3), Program("graphs", 0.5, 1 / 3)],
    "overlapping": [
        Program("threads", 0.5, 1 / 3),
        Program("tasks", 1.0, 1 / 3),
        Program("plain", 0.2, 1 / 3),
    ],
    "priorities": [
        Program("plain", 0.05, 7 / 16, priority=10),
        Program("nested", 0.2, 7 / 16, priority=10),
        Program("plain", 1.0, 1 / 8),
    ],
}


def submitter(client: ray_sched.Client, program: Program) -> tuple[Callable[[], Any], int]:
    """Return a function that submits one piece of work, and the number of pieces in a backlog."""
    body: Any = {"nested": occupy_nested, "tasks": occupy_async}.get(program.shape, occupy)
    function = client.function(body, priority=program.priority)
    if program.shape == "threads":
        function = function.options(threads=AT_ONCE)
    call = partial(function, program.seconds)
    if program.shape == "graphs":
        return lambda: call(call(), call()), 4 * EXECUTORS
    return call, 4 * EXECUTORS * (AT_ONCE if program.shape in ("threads", "tasks") else 1)


def run(program: Program, seconds: float, barrier: Any) -> tuple[float, Spans]:
    """Return when the backlog began, and the spans of all calls."""
    spans: Spans = []
    with ray_sched.connect(IP) as client:
        submit, backlog = submitter(client, program)
        submit().result()
        barrier.wait(timeout=120)
        began, pending = time.monotonic(), {submit() for _ in range(backlog)}
        while pending:
            done, pending = wait(pending, return_when=FIRST_COMPLETED)
            spans += [span for future in done for span in future.result()]
            if time.monotonic() < began + seconds:
                pending |= {submit() for _ in done}
    return began, spans


def used_s(of_programs: list[Spans], since: float, until: float) -> list[float]:
    changes = defaultdict[int, list[tuple[float, int, int]]](list)
    for number, spans in enumerate(of_programs):
        for pid, began, ended in spans:
            changes[pid] += [(began, number, 1), (ended, number, -1)]
    used = [0.0] * len(of_programs)
    for of_process in changes.values():
        running, before = Counter[int](), since
        for at, number, added in sorted(of_process):
            now, present = min(max(at, since), until), +running
            for each in present:
                used[each] += (now - before) / len(present)
            running[number] += added
            before = now
    return used


def measure(name: str, seconds: float) -> Check:
    programs, context = MIXES[name], multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(len(programs), context) as pool:
        work = partial(run, seconds=WARM_UP_S + seconds, barrier=manager.Barrier(len(programs)))
        starts, spans = zip(*pool.map(work, programs), strict=True)
    used = used_s([*spans], min(starts) + WARM_UP_S, min(starts) + WARM_UP_S + seconds)
    parts = [(program, each / sum(used)) for program, each in zip(programs, used, strict=True)]
    listed = ", ".join(f"{program.shape} {part:.1%} of {program.share:.1%}" for program, part in parts)
    print(f"{name}: {listed}; {sum(used) / seconds:.1f} processes busy; load {os.getloadavg()[0]:.1f}")
    return Check(
        "least part of a share", min(part / each.share for each, part in parts), LEAST, at_least=True
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scheduling.mixes", description=__doc__)
    parser.add_argument("mixes", nargs="*", default=list(MIXES))
    parser.add_argument("--seconds", type=float, default=20.0)
    options = parser.parse_args()
    if unknown := set(options.mixes) - set(MIXES):
        parser.error(f"mixes must be among {', '.join(MIXES)}, got {', '.join(unknown)}")
    passed = True
    with home_for_ray() as home:
        os.environ["HOME"] = home
        with Scheduler(IP, EXECUTORS) as group:
            group.await_executors(EXECUTORS)
            for name in options.mixes:
                print(f"    {(check := measure(name, options.seconds))}", flush=True)
                passed &= check.passed
    return not passed


if __name__ == "__main__":
    sys.exit(main())
