"""A function's own threads allocate and free 400 MB."""

import os
import resource
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ray_sched


def resident_bytes(pid):
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()


def allocate_in_threads():
    together = threading.Barrier(8)

    def allocate(_):
        blocks = [bytes([number + 1]) * 1_000_000 for number in range(50)]
        together.wait()
        return len(blocks)

    bytes([1]) * 1_500_000  # from now on, glibc takes such blocks from the threads' heaps
    before = resident_bytes("self")
    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(allocate, range(8))) == 400
    return os.getpid(), before


pid, before = ray_sched.start(executors=1).submit(allocate_in_threads).result()
deadline = time.monotonic() + 30
while (kept := resident_bytes(pid) - before) > 40e6:
    assert time.monotonic() < deadline, kept
    time.sleep(0.1)
