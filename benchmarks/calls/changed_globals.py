"""A sweep that changes one global variable between maps, next to joblib's own processes (loky).

    python -m benchmarks.calls.changed_globals

The maps run in a script in a folder of its own. Both pools have three workers, and take turns.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
import time
from statistics import median
from typing import Any, Final

from joblib.externals.loky import get_reusable_executor

import ray_sched

WORKERS: Final = 3
ROWS: Final = (12, 0, 100), (120, 0, 40), (12, 10_000, 40), (120, 10_000, 20), (12, 800_000, 5)
"""The items of a map, the numbers in an unchanged global list, and the rounds."""
scale = 0
samples: list[float] = []


def scaled(item: int) -> float:
    return scale * item + len(samples)


def compare(pools: dict[str, Any], items: int, rounds: int) -> None:
    """Print a row."""
    global scale
    wall_s: dict[str, list[float]] = {name: [] for name in pools}
    for _ in range(1 + rounds):
        scale += 1
        for name in sorted(pools, reverse=bool(scale % 2)):
            began = time.perf_counter()
            results = [*pools[name].map(scaled, range(items))]
            wall_s[name].append(time.perf_counter() - began)
            assert results == [*map(scaled, range(items))]
    ours, loky = (median(wall_s[name][1:]) * 1e3 for name in ("ours", "loky"))
    row = f"{items} items beside {len(samples):,} numbers"
    print(f"{row}: {ours:.1f} ms, loky {loky:.1f} ms, {ours / loky:.2f} times")


def measure() -> None:
    with ray_sched.start(executors=WORKERS) as client, get_reusable_executor(WORKERS) as loky:
        assert client.group is not None and client.group.url  # waits until the last actors have started
        for items, count, rounds in ROWS:
            samples[:] = [each / 2 for each in range(count)]
            compare({"ours": client, "loky": loky}, items, rounds)


def run_as_script() -> None:
    """Run a copy of this file. Raises CalledProcessError if a result is wrong."""
    with tempfile.TemporaryDirectory() as folder:
        subprocess.check_call([sys.executable, shutil.copy(__file__, folder)], cwd=folder)


if __name__ == "__main__":
    main = run_as_script if __package__ else measure
    main()
