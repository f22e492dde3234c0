"""Two joblib loops whose tasks read large global variables, next to joblib's own processes (loky).

    python -m benchmarks.calls.joblib_loops [ROUNDS]

The loops run in a script in a folder of its own, as in a notebook. Both backends have three workers, and take
turns. The first round imports the modules and sends the data, so it is shown apart. The loops need pandas,
which `make bench-released` installs.
"""

from __future__ import annotations

import importlib
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final

import joblib
import numpy as np

import ray_sched

WORKERS: Final = 3
VOCABULARY: Final = """
NUMBERS = {f"word{number}": number for number in range(300_000)}
class Encoder:
    def encode(self, word):
        return NUMBERS[word]
"""
frame: Any = None


def encode(encoder: Any, number: int) -> Any:
    return encoder.encode(f"word{number}")


def column_sum(column: int) -> float:
    return float(frame[column].sum())


def compare(row: str, client: ray_sched.Client, tasks: list[Any], rounds: int) -> None:
    """Print a row."""
    backends: dict[str, Callable[[], Any]] = {
        "ours": client.joblib,
        "loky": partial(joblib.parallel_config, "loky"),
    }
    expected = joblib.Parallel(1)(tasks)
    wall_s: dict[str, list[float]] = {name: [] for name in backends}
    cpu_s: dict[str, list[float]] = {name: [] for name in backends}
    for number in range(1 + rounds):
        for name in sorted(backends, reverse=bool(number % 2)):
            began, cpu_began = time.perf_counter(), time.process_time()
            with backends[name]():
                assert joblib.Parallel(WORKERS)(tasks) == expected
            wall_s[name].append(time.perf_counter() - began)
            cpu_s[name].append(time.process_time() - cpu_began)
        assert client.group is not None and client.group.url  # waits until the last actors have started
    ratio = median(wall_s["ours"][1:]) / median(wall_s["loky"][1:])
    print(f"{row}: {ratio:.2f} times loky")
    for name in backends:
        print(
            f"  {name} {median(wall_s[name][1:]):.3f} s, CPU time of the program "
            f"{median(cpu_s[name][1:]):.3f} s; first round {wall_s[name][0]:.2f} s and {cpu_s[name][0]:.2f} s"
        )


def measure(rounds: str = "21") -> None:
    global frame
    encoder = importlib.import_module("vocabulary").Encoder()
    frame = importlib.import_module("pandas").DataFrame(np.random.default_rng(0).random((1_000_000, 25)))
    lookups = [joblib.delayed(encode)(encoder, n) for n in range(60)]
    sums = [joblib.delayed(column_sum)(n) for n in range(12)]
    with ray_sched.start(executors=WORKERS) as client:
        compare("joblib, 60 tasks, a large dictionary", client, lookups, int(rounds))
        compare("joblib, 12 tasks, a global frame of 200 MB", client, sums, int(rounds))


def run_as_script(*arguments: str) -> None:
    """Run a copy of this file. Raises CalledProcessError if a result is wrong."""
    variables = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2] / "build/packages")}
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "vocabulary.py").write_text(VOCABULARY)
        command = [sys.executable, shutil.copy(__file__, folder), *arguments]
        subprocess.check_call(command, cwd=folder, env=variables)


if __name__ == "__main__":
    main = run_as_script if __package__ else measure
    main(*sys.argv[1:])
