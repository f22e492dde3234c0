"""What the defaults of `ray-sched up` cost: `python -m benchmarks.groups.default_store [ROUNDS [ROW]]`.

Two groups run side by side: a plain one, and one with `--temporary --no-private`. Each row is measured in
turns. The table has the medians of the time, and of the CPU time of this program and the group's processes.
"""

from __future__ import annotations

import contextlib
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Any, Final

import numpy as np

import ray_sched
from benchmarks.harness.cpu_time import cpu_and_wall_s
from ray_sched.cloudburst import CloudburstConnection
from ray_sched.cluster.launch.own_group import free_host
from ray_sched.ray_access import running_groups

LIMIT: Final = 1.1
ROUNDS: Final = 20
COMMAND: Final = [sys.executable, "-m", "ray_sched.cli.main"]
ITEMS: Final = 1_000_000
"""The length of a large array: 8 MB."""

Work = Callable[["Group"], object]


class Group:
    def __init__(self, stack: contextlib.ExitStack, *options: str) -> None:
        host = free_host()
        up = [*COMMAND, "up", "--host", host, "--executors", "2", "--no-web", "--detach", *options]
        subprocess.run(up, check=True, stdout=subprocess.DEVNULL)
        stack.callback(subprocess.run, [*COMMAND, "down", "--now", "--host", host], stdout=subprocess.DEVNULL)
        self.client = stack.enter_context(ray_sched.connect(host))
        self.cloudburst = stack.enter_context(
            contextlib.closing(CloudburstConnection(host, host, local=True))
        )
        self.cloudburst.register(lambda _, x: x + 1, "incr")
        self.cloudburst.register(lambda _, x: x * 2, "double")
        self.cloudburst.register_dag("line", ["incr", "double"], [("incr", "double")])
        entry = running_groups.find(host)
        assert entry is not None
        self._pid = entry.pid

    def measure(self, work: Work) -> tuple[float, float]:
        """Return the CPU time and the time of some work, in seconds."""
        return cpu_and_wall_s(lambda: work(self), self._pid)


def _slowly(items: int) -> Any:
    """Run so long that the result is also stored."""
    time.sleep(1.1)
    return np.ones(items)


def _dag_calls(group: Group, count: int, value: Any, *, direct: bool = False) -> None:
    for _ in range(count):
        result = group.cloudburst.call_dag("line", {"incr": [value]}, direct_response=direct)
        if not direct:
            result.get()


ROWS: Final[dict[str, Work]] = {
    "300 calls, one at a time": lambda group: [group.client.submit(abs, n).result() for n in range(300)],
    "map of 20,000 items": lambda group: list(group.client.map(abs, range(20_000))),
    "10 arguments of 8 MB": lambda group: [
        group.client.submit(len, np.full(ITEMS, time.time())).result() for _ in range(10)
    ],
    "10 results of 8 MB": lambda group: [group.client.submit(np.ones, ITEMS).result() for _ in range(10)],
    "2 calls of 1.1 s with results of 8 MB": lambda group: list(group.client.map(_slowly, [ITEMS] * 2)),
    "100 DAG calls of Cloudburst, direct": lambda group: _dag_calls(group, 100, 1, direct=True),
    "100 DAG calls of Cloudburst, stored": lambda group: _dag_calls(group, 100, 1),
    "20 DAG calls of Cloudburst, 200 kB stored": lambda group: _dag_calls(group, 20, np.ones(25_000)),
    "3 DAG calls of Cloudburst, 8 MB stored": lambda group: _dag_calls(group, 3, np.ones(ITEMS)),
}


def _turn(groups: tuple[Group, Group], work: Work, number: int) -> list[tuple[float, float]]:
    """Measure both groups. Each goes first in every other turn."""
    step = -1 if number % 2 else 1
    return [group.measure(work) for group in groups[::step]][::step]


def main(rounds: int, only: str) -> int:
    worst = 0.0
    with contextlib.ExitStack() as stack:
        # Beside the real state folder, because the temporary folder may be in memory.
        folder = tempfile.TemporaryDirectory(dir=running_groups.state_folder())
        os.environ["RAY_SCHED_STATE_DIR"] = stack.enter_context(folder)
        groups = Group(stack), Group(stack, "--temporary", "--no-private")
        print(f"{'':<44}{'default ms':>12}{'temporary ms':>14}{'times':>7}{'CPU times':>11}")
        for name in (name for name in ROWS if only in name):
            turns = [_turn(groups, ROWS[name], number) for number in range(rounds + 1)][1:]
            default_s, temporary_s = (statistics.median(turn[at][1] for turn in turns) for at in (0, 1))
            cpu_ratio, ratio = (statistics.median(a[at] / b[at] for a, b in turns) for at in (0, 1))
            times = f"{default_s * 1e3:>12.1f}{temporary_s * 1e3:>14.1f}"
            print(f"{name:<44}{times}{ratio:>7.2f}{cpu_ratio:>11.2f}")
            worst = max(worst, ratio)
    return int(worst > LIMIT)


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]) if sys.argv[1:] else ROUNDS, "".join(sys.argv[2:])))
