"""`GridSearchCV` on 200 MB, next to joblib's own processes (loky) and Ray's backend for joblib.

All have three workers that have loaded scikit-learn. Memory is the highest sum, above the idle state, of
shared memory and of the anonymous memory of all processes. Ray never gives its store's memory back, so the
highest round counts.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import joblib
import numpy as np
import psutil

from benchmarks.calls.users import EXECUTORS, ROUNDS, compare, start_group, start_ray, total_ms
from benchmarks.harness.bench import Check, Result, is_chosen
from ray_sched.blobs import shared_files

NAME: Final = "GridSearchCV on 200 MB"
DATA_BYTES: Final = 200_000_000
FEATURES: Final = 100
SAMPLE_S: Final = 0.05
MOST_TIMES_MEMORY: Final = 1.5

Backend = Callable[[], AbstractContextManager[Any]]


def new_data(size_bytes: int = DATA_BYTES) -> Any:
    """Return other bytes each time, so that no cache has them."""
    return np.random.default_rng().random((size_bytes // 8 // FEATURES, FEATURES))


def search(backend: Backend, data: Any) -> None:
    """Fit 12 models."""
    from sklearn.linear_model import RidgeClassifier
    from sklearn.model_selection import GridSearchCV

    grid = {"alpha": [0.1, 1, 10, 100]}
    with backend():
        GridSearchCV(RidgeClassifier(), grid, cv=3, n_jobs=EXECUTORS, refit=False, error_score="raise").fit(
            data, data[:, 0] > 0.5
        )


def ray_backend() -> AbstractContextManager[Any]:
    from ray.util.joblib import register_ray

    register_ray()
    context: AbstractContextManager[Any] = joblib.parallel_config("ray")
    return context


def measure(only: str, rounds: int | None = None) -> Iterator[Result]:
    if not is_chosen(NAME, only):
        return
    with ExitStack() as running:
        client = start_group(running)
        running.callback(start_ray().shutdown)
        backends: dict[str, Backend] = {
            "ours": client.joblib,
            "loky": partial(joblib.parallel_config, "loky"),
            "Ray": ray_backend,
        }
        peaks = dict.fromkeys(backends, 0)

        def search_ms(name: str) -> float:
            ms, peak = _time_and_peak(partial(search, backends[name], new_data()))
            peaks[name] = max(peaks[name], peak)
            return ms

        for backend in backends.values():
            search(backend, new_data(DATA_BYTES // 100))
        yield compare(
            f"{NAME}: time",
            {name: partial(search_ms, name) for name in backends},
            {"loky": 1},
            rounds or ROUNDS,
        )
        check = Check("times loky", peaks["ours"] / peaks["loky"], MOST_TIMES_MEMORY, at_least=False)
        note = ", ".join(f"{name} {peak / 1e6:.0f} MB" for name, peak in peaks.items())
        yield Result(f"{NAME}: peak memory", 1, checks=(check,), notes=(note,))


def _time_and_peak(run: Callable[[], None]) -> tuple[float, int]:
    shared_files.free_spare()
    program = psutil.Process()
    pids = [each.pid for each in program.children(recursive=True)]
    idle = peak = _memory(pids)
    with ThreadPoolExecutor(1) as pool:
        running, samples = pool.submit(total_ms, run), 0
        while wait([running], SAMPLE_S).not_done:
            if not (samples := samples + 1) % 20:  # Ray starts new workers for each search
                pids = [each.pid for each in program.children(recursive=True)]
            peak = max(peak, _memory(pids))
    return running.result(), peak - idle


def _memory(pids: list[int]) -> int:
    used = shutil.disk_usage("/dev/shm").used
    for pid in ("self", *pids):
        with contextlib.suppress(OSError, IndexError):  # it has ended
            used += 1024 * int(Path(f"/proc/{pid}/status").read_text().partition("RssAnon:")[2].split()[0])
    return used
