"""The number of threads that BLAS and OpenMP use, for each program and for each call with `num_cpus`.

A library reads its environment variables only once, when it is loaded. So after each switch, it gets the
count that it last had for the new owner, or else the one that it would read now.

The count of BLAS belongs to the process. OpenMP has one for each thread, which only that thread can set.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

from ray_sched.executor.process.environment import value_of

OPENMP: Final = "OMP_NUM_THREADS"
OVERRIDING: Final = {
    "openblas": "OPENBLAS_NUM_THREADS",
    "mkl": "MKL_NUM_THREADS",
    "blis": "BLIS_NUM_THREADS",
}
"""If the variable of a library is set, the library ignores `OPENMP`."""

Library = Any
"""A `LibController` of threadpoolctl."""


class ThreadCounts:
    """The counts of one program, or of one call, by the file of each library."""

    def __init__(self) -> None:
        self.of_process: dict[str, int] = {}
        self.of_threads = WeakKeyDictionary[threading.Thread, dict[str, int]]()
        self.loaded: set[str] = set()
        """The libraries that were loaded under these counts. They have started with the right ones."""

    def of_this_thread(self) -> dict[str, int]:
        return self.of_threads.setdefault(threading.current_thread(), {})


class _Switch(NamedTuple):
    counts: ThreadCounts
    per_thread: list[tuple[Library, int]]
    """The libraries with a count for each thread, and the count that the environment asks of each."""


class _Seen(threading.local):
    switch: _Switch | None = None
    """The latest switch that this thread has followed."""


class ThreadLibraries:
    """The loaded libraries. They have the `counts` of one owner at a time."""

    def __init__(self, counts: ThreadCounts) -> None:
        from threadpoolctl import ThreadpoolController  # it sets a variable, so a client must not import it

        self._find = ThreadpoolController
        self._libraries: dict[str, Library] = {}
        self._code_size = b""
        """The `_size_of_code` at the latest search for libraries, which takes milliseconds."""
        self._switch = _Switch(counts, [])
        self._seen = _Seen()

    def switch(self, counts: ThreadCounts) -> None:
        """Give the libraries other counts. The environment must be that of the new owner already."""
        before = self._switch.counts
        self.follow()
        code_size = _size_of_code()
        if not code_size or code_size != self._code_size:
            self._code_size = code_size
            found = {each.filepath: each for each in self._find().lib_controllers}
            before.loaded |= found.keys() - self._libraries.keys()
            self._libraries = found
        wanted = [(each, _count_from_environment(each)) for each in self._libraries.values()]
        of_process = [pair for pair in wanted if not _is_per_thread(pair[0])]
        before.of_process = {each.filepath: each.num_threads for each, _ in of_process}
        _set(of_process, counts.of_process)
        self._switch = _Switch(counts, [pair for pair in wanted if _is_per_thread(pair[0])])
        self.follow()

    def follow(self) -> None:
        """Give the present thread its counts for the latest switch. Any thread may call this."""
        before, switch = self._seen.switch, self._switch
        if before is switch:
            return
        self._seen.switch = switch
        if before is not None:
            saved = before.counts.of_this_thread()
            for library, _ in switch.per_thread:
                if library.filepath in saved or library.filepath in before.counts.loaded:
                    saved[library.filepath] = library.num_threads
        _set(switch.per_thread, switch.counts.of_this_thread())


def variables_for(num_cpus: float) -> dict[str, str | None]:
    """Return the environment variables that give the libraries and subprocesses this many CPUs."""
    return dict.fromkeys([OPENMP, *filter(value_of, OVERRIDING.values())], str(max(1, int(num_cpus))))


def _set(defaults: Iterable[tuple[Library, int]], counts: dict[str, int]) -> None:
    for library, default in defaults:
        # Since threadpoolctl 3.8, the thread that sets OpenBLAS's count keeps all others from changing it.
        release = getattr(library, "clear_controlling_thread", lambda force: None)
        release(force=True)
        if (count := counts.setdefault(library.filepath, default)) != library.num_threads:
            library.set_num_threads(count)
            release(force=True)


def _size_of_code() -> bytes:
    """Return the size of all loaded libraries as the kernel shows it; b"" if a sandbox hides it."""
    with suppress(OSError), open("/proc/self/status", "rb") as status:
        return status.read().partition(b"VmLib:")[2].partition(b"kB")[0].strip().lstrip(b"0")
    return b""


def _is_per_thread(library: Library) -> bool:
    return "openmp" in (library.user_api, getattr(library, "threading_layer", ""))


def _count_from_environment(library: Library) -> int:
    cores = len(os.sched_getaffinity(0))
    text = value_of(OVERRIDING.get(library.internal_api, OPENMP)) or value_of(OPENMP) or ""
    first = text.partition(",")[0].strip()  # the others are for nested parallel regions
    count = (first.isdecimal() and int(first)) or cores
    return min(count, cores) if library.user_api == "blas" else count
