"""Maps over what programs really pass, next to a joblib loop with its own processes (loky).

    python -m benchmarks.calls.map_items [ROUNDS] [ONLY]

The figures are CPU seconds of the program and all processes of the backend. Each item is also returned,
except for the two repeated objects. The maps run in a script in a folder of its own. Both backends have three
workers, and take turns. The first round imports the modules, and is left out. One row needs pandas, which
`make bench-released` installs.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

import joblib
import numpy as np
import psutil
import pydantic

import ray_sched

WORKERS: Final = 3
ITEMS: Final = 3000


@dataclasses.dataclass
class Point:
    x: int
    label: str


class Order(pydantic.BaseModel):
    number: int
    article: str


class Pair(NamedTuple):
    left: int
    right: str


def same(item: Any) -> Any:
    return item


def look_up(table: Any, key: Any) -> Any:
    return table[key]


class Row(NamedTuple):
    function: Callable[..., Any]
    columns: Sequence[Sequence[Any]]
    chunksize: int | None = None


def rows() -> dict[str, Row]:
    numbers = range(ITEMS)
    frame = importlib.import_module("pandas").DataFrame(np.random.default_rng(0).random((ITEMS, 5)))
    array = np.random.default_rng(0).random(12_500_000)
    words = {f"word{number}": number for number in range(4300)}
    return {
        "a script's dataclass": Row(same, [[Point(n, "tea") for n in numbers]]),
        "a pydantic model": Row(same, [[Order(number=n, article="tea") for n in numbers]]),
        "named tuples": Row(same, [[Pair(n, "tea") for n in numbers]]),
        "paths": Row(same, [[Path("data", f"{n}.csv") for n in numbers]]),
        "dictionaries": Row(same, [[{"number": n, "tags": ["a", "b"]} for n in numbers]]),
        "small arrays": Row(same, [[np.full(10, n) for n in numbers]]),
        "rows of a frame": Row(same, [[row for _, row in frame.iterrows()]]),
        "the same array of 100 MB": Row(look_up, [[array] * 300, [*range(300)]]),
        "the same dictionary of 60 kB": Row(look_up, [[words] * 1500, [*words][:1500]], 100),
    }


def cpu_s(*, of_loky: bool) -> float:
    """Return the CPU time of this process, and of the processes of one backend."""
    total_s = time.process_time()
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if ("loky" in " ".join(child.cmdline())) == of_loky:
                total_s += sum(child.cpu_times()[:2])
    return total_s


def compare(title: str, row: Row, client: ray_sched.Client, rounds: int) -> None:
    """Print a row."""

    def with_loky() -> Any:
        tasks = map(joblib.delayed(row.function), *row.columns)
        return joblib.Parallel(WORKERS, batch_size=row.chunksize or "auto")(tasks)

    backends = {
        "ours": lambda: [*client.map(row.function, *row.columns, chunksize=row.chunksize)],
        "loky": with_loky,
    }
    expected = repr(row.function(*[column[-1] for column in row.columns]))
    used_s: dict[str, list[float]] = {name: [] for name in backends}
    for number in range(1 + rounds):
        for name in sorted(backends, reverse=bool(number % 2)):
            began_s = cpu_s(of_loky=name == "loky")
            results = backends[name]()
            used_s[name].append(cpu_s(of_loky=name == "loky") - began_s)
            assert len(results) == len(row.columns[0]) and repr(results[-1]) == expected
    ours_s, loky_s = median(used_s["ours"][1:]), median(used_s["loky"][1:])
    print(f"{title:<32}{ours_s:6.2f} s, loky {loky_s:5.2f} s: {ours_s / loky_s:.2f} times")


def measure(rounds: str = "5", only: str = "") -> None:
    with ray_sched.start(executors=WORKERS) as client:
        assert client.group is not None and client.group.url  # waits until the last actors have started
        for title, row in rows().items():
            if only in title:
                compare(title, row, client, int(rounds))


def run_as_script(*arguments: str) -> None:
    """Run a copy of this file. Raises CalledProcessError if a result is wrong."""
    variables = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "build/packages")}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-u", shutil.copy(__file__, folder), *arguments]
        subprocess.check_call(command, cwd=folder, env=variables)


if __name__ == "__main__":
    main = run_as_script if __package__ else measure
    main(*sys.argv[1:])
