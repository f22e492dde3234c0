"""What a group of `start()` costs: the README's program, the time until a first result, and idle memory.

Each contender is a new program. They run in turns, and no other group runs meanwhile. Processor time and
memory are those of the program and of all processes below it. Memory is the proportional set size: a page
that several processes share is divided among them.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from benchmarks.calls.users import Contenders, compare, total_ms
from benchmarks.harness.bench import Check, Result, home_for_ray, is_chosen
from ray_sched.ray_access.ray_environment import OWN_CLUSTER

TIME_ROW: Final = "start and first call"
MEMORY_ROW: Final = "start, memory when idle"
README_ROW: Final = "README's program"
ROUNDS: Final = 5
SETTLE_S: Final = 3.0
"""Time for the last executors to start."""
MOST_TIMES_RAY: Final = 1.3
MOST_TIMES_RAY_TASKS: Final = 0.8
MOST_MB: Final = 750

_PROGRAM: Final = """
import sys, time
began = time.monotonic()
{first_call}
print(time.monotonic() - began, flush=True)
{rest_of_start}
print(flush=True)
sys.stdin.read()
"""
PROGRAMS: Final = {
    "ours": _PROGRAM.format(
        first_call="import ray_sched; c = ray_sched.start(executors=3); c.submit(lambda: 1).result()",
        rest_of_start="c.group.url",
    ),
    "Ray": _PROGRAM.format(
        first_call="import ray; ray.init('local'); ray.get(ray.remote(lambda: 1).remote())",
        rest_of_start="",
    ),
    "Dask": _PROGRAM.format(
        first_call="import distributed; c = distributed.Client(n_workers=3, threads_per_worker=1, "
        "host='127.0.0.1', dashboard_address=None); c.submit(lambda: 1).result()",
        rest_of_start="",
    ),
}
_README: Final = (Path(__file__).parents[2] / "README.md").read_text()
README_PROGRAM: Final = _README.partition("```python\n")[2].partition("```")[0]
_ON_RAY: Final = {
    "import ray_sched": "import ray",
    "with ray_sched.start() as client:": "with ray.init('local'):",
    "client.map(imports, files)": "ray.get([*map(ray.remote(imports).remote, files)])",
}
_ON_POOL: Final = {
    "import ray_sched": "import concurrent.futures, multiprocessing",
    "ray_sched.start()": "concurrent.futures.ProcessPoolExecutor(None, multiprocessing.get_context('fork'))",
}
_ON_LOOPBACK: Final = ("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "RAY_USAGE_STATS_ENABLED")
"""The only variables of our Ray cluster that the rival gets, too. With them, it contacts no other machine."""


class Cost(NamedTuple):
    first_s: float
    """From before the import until the first result."""
    first_cpu_s: float
    whole_cpu_s: float
    """Until everything has started."""
    idle_mb: float


def measure(only: str, rounds: int | None = None) -> Iterator[Result]:
    """Yield the rows whose names contain `only`."""
    if is_chosen(README_ROW, only):
        programs = {"ours": {}, "Ray tasks": _ON_RAY, "pool": _ON_POOL}
        contenders: Contenders = {name: partial(readme_ms, changes) for name, changes in programs.items()}
        yield compare(README_ROW, contenders, {"Ray tasks": MOST_TIMES_RAY_TASKS}, rounds or ROUNDS)
    rows = [row for row in (TIME_ROW, MEMORY_ROW) if is_chosen(row, only)]
    if not rows:
        return
    measured = [{name: cost_of(code) for name, code in PROGRAMS.items()} for _ in range(rounds or ROUNDS)]
    medians = {
        name: Cost(*map(statistics.median, zip(*(each[name] for each in measured), strict=True)))
        for name in PROGRAMS
    }
    if TIME_ROW in rows:
        times = [each["ours"].first_s / each["Ray"].first_s for each in measured]
        notes = [
            f"{name} {cost.first_s:.1f} s; processor time {cost.first_cpu_s:.1f} s, "
            f"and {cost.whole_cpu_s:.1f} s for the whole start"
            for name, cost in medians.items()
        ]
        check = Check.of_rounds("times Ray", times, MOST_TIMES_RAY)
        yield Result(TIME_ROW, 1, checks=(check,), notes=tuple(notes))
    if MEMORY_ROW in rows:
        note = ", ".join(f"{name} {cost.idle_mb:.0f} MB" for name, cost in medians.items())
        check = Check.of_rounds("MB", [each["ours"].idle_mb for each in measured], MOST_MB)
        yield Result(MEMORY_ROW, 1, checks=(check,), notes=(note,))


@contextlib.contextmanager
def environment() -> Iterator[dict[str, str]]:
    variables = {name: value for name, value in os.environ.items() if name not in OWN_CLUSTER}
    variables |= {name: OWN_CLUSTER[name] for name in _ON_LOOPBACK}
    with home_for_ray() as home:
        yield variables | {"HOME": home}


def readme_ms(changes: Mapping[str, str]) -> float:
    """Return the time of the README's program with these replacements, from its start to its exit."""
    code = README_PROGRAM
    for old, new in changes.items():
        assert old in code, old
        code = code.replace(old, new)
    with environment() as variables:
        script = Path(variables["HOME"], "program.py")
        script.write_text(code)
        command = [sys.executable, script]
        return total_ms(partial(subprocess.run, command, env=variables, capture_output=True, check=True))


def cost_of(code: str) -> Cost:
    command, pipe = [sys.executable, "-c", code], subprocess.PIPE
    with (
        environment() as variables,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, env=variables) as program,
    ):
        assert program.stdout is not None
        first_s = float(program.stdout.readline())
        first_cpu_s = cpu_s(program.pid)
        program.stdout.readline()
        time.sleep(SETTLE_S)
        return Cost(first_s, first_cpu_s, cpu_s(program.pid), memory_mb(program.pid))


def tree(pid: int) -> list[psutil.Process]:
    top = psutil.Process(pid)
    return [top, *top.children(recursive=True)]


def cpu_s(pid: int) -> float:
    total = 0.0
    for process in tree(pid):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


def memory_mb(pid: int) -> float:
    total = 0.0
    for process in tree(pid):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += process.memory_full_info().pss / 2**20
    return total
