"""Prints what a thread with temporary blocks of memory costs, with the executor's settings of `malloc`."""

import json
import resource
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from ray_sched.executor.process.allocator import Allocator


def resident_bytes() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()


def call() -> int:
    """Return the page faults of a call with five temporary blocks."""
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    _ = [bytes([number + 1]) * 8_000_000 for number in range(5)]
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before


def measure() -> dict[str, int]:
    allocator, start = Allocator.tuned(), resident_bytes()
    call()
    found = {"faults": call(), "kept": resident_bytes() - start}
    if allocator is not None:
        allocator.release()
    found["released"] = resident_bytes() - start
    call()
    return found | {"kept again": resident_bytes() - start}


with ThreadPoolExecutor(1) as pool:
    json.dump(pool.submit(measure).result(), sys.stdout)
