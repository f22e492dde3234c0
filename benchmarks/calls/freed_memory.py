"""What does glibc's `malloc` cost a function with temporary arrays, and what does an idle executor keep?

Compares an executor with the default settings, one with raised thresholds, and a `ProcessPoolExecutor`.
"""

from __future__ import annotations

import os
import resource
import statistics
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from functools import partial
from typing import Any, Final

import numpy
import psutil

import ray_sched

RAISED: Final = {"MALLOC_MMAP_THRESHOLD_": "33554432", "MALLOC_TRIM_THRESHOLD_": "67108864"}
KINDS: Final = {"default": {"count": 1}, "raised": {"count": 1, "runtime_env": {"env_vars": RAISED}}}
ROUNDS: Final = 40
IDLE_S: Final = 6.0


def with_arrays(count: int) -> tuple[float, int]:
    """Add temporary arrays of 8 MB. Return the CPU time in milliseconds, and the page faults."""
    started, faults = time.thread_time(), resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    numpy.sum([array.sum() for array in [numpy.ones(1_000_000) for _ in range(count)]])
    return (time.thread_time() - started) * 1e3, resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - faults


def with_threads() -> tuple[int, int]:
    """Allocate and free 400 MB in eight threads. Return the process id, and its memory before that."""
    together, before = threading.Barrier(8), psutil.Process().memory_info().rss

    def allocate(_: int) -> int:
        blocks = [bytes([number + 1]) * 1_000_000 for number in range(50)]
        together.wait()
        return len(blocks)

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(allocate, range(8))) == 400
    return os.getpid(), before


def main() -> None:
    with ProcessPoolExecutor(1) as pool:
        pool.submit(int).result()  # it forks before the client has threads
        with ray_sched.start({"executor.kinds": KINDS}, executors=0) as client:

            def on_kind(kind: str, function: Any, *arguments: Any) -> Any:
                return client.function(function, executor=kind)(*arguments)

            submits = {kind: partial(on_kind, kind) for kind in KINDS} | {"pool": pool.submit}
            for submit in submits.values():
                submit(numpy.ones, 1).result()
            used = {name: submit(with_threads).result() for name, submit in submits.items()}
            time.sleep(IDLE_S)
            for name, (pid, before) in used.items():
                print(f"{name}: keeps {(psutil.Process(pid).memory_info().rss - before) / 1e6:.0f} MB")
            for count in (1, 2, 5):
                rounds = [
                    [each(with_arrays, count).result() for each in submits.values()] for _ in range(ROUNDS)
                ]
                for name, runs in zip(submits, zip(*rounds, strict=True), strict=True):
                    cpu_ms, faults = map(statistics.median, zip(*runs, strict=True))
                    print(f"{name}, {count} arrays: {cpu_ms:.1f} ms, {faults:.0f} page faults")


if __name__ == "__main__":
    main()
