"""How much memory does a scheduler take on all played machines together?

That is the anonymous memory of its processes. For ours, the files in each machine's shared memory count too,
spare ones included. Ray's object store has no such files, and never gives memory back, so it is left out.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import os
import re
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, Final

import psutil

from ray_sched.blobs import shared_files

SAMPLE_S: Final = 0.01
WORKERS: Final = 2


def become_idle() -> int:
    """Load the libraries, and give back the memory of earlier runs. Returns the process id."""
    for name in ("dask.array", "dask.dataframe"):
        importlib.import_module(name)
    time.sleep(0.5)  # earlier results are freed, and the other machine gets a call, too
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    shared_files.free_spare()
    return os.getpid()


class Memory:
    """Of the processes whose command matches a pattern. `submit` runs a function on one of their workers."""

    def __init__(self, command: str, submit: Callable[..., Any], *, has_files: bool = False) -> None:
        self._submit = submit
        self._make_idle()
        self._pids = [
            each.pid
            for each in psutil.process_iter(["cmdline"])
            if re.search(command, " ".join(each.info["cmdline"] or ()))
        ]
        if not self._pids:
            raise RuntimeError(f"no process matches {command!r}")
        folders = [f"/proc/{pid}/root/dev/shm" for pid in self._pids if has_files]
        self._folders = {os.stat(folder).st_dev: folder for folder in folders}.values()
        self._idle_files, self._idle_processes = self._in_files(), self._in_processes()

    def peak_of(self, run: Callable[[], object]) -> int:
        """Return the most bytes above the idle state during a run."""
        self._make_idle()
        peak = 0
        with ThreadPoolExecutor(1) as pool:
            running = pool.submit(run)
            while wait([running], SAMPLE_S).not_done:
                peak = max(peak, self._in_files() + self._in_processes())
        running.result()
        return peak - self._idle_files - self._idle_processes

    def _make_idle(self) -> None:
        reached: set[int] = set()
        while len(reached) < WORKERS:
            futures = [self._submit(become_idle) for _ in range(2 * WORKERS)]
            reached.update(each.result() for each in futures)

    def _in_processes(self) -> int:
        statuses = [Path(f"/proc/{pid}/status").read_text() for pid in self._pids]
        return 1024 * sum(int(each.partition("RssAnon:")[2].split()[0]) for each in statuses)

    def _in_files(self) -> int:
        sizes = {}
        for folder, _, names in (entry for each in self._folders for entry in os.walk(each)):
            for name in names:
                with contextlib.suppress(FileNotFoundError):
                    file = os.stat(f"{folder}/{name}")
                    sizes[file.st_dev, file.st_ino] = 512 * file.st_blocks
        return sum(sizes.values())
