"""Lets BLAS, OpenMP and subprocesses use the `num_cpus` of a call while it runs."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from ray_sched.config.cores import usable_cores
from ray_sched.executor.process.environment import value_of

OPENMP: Final = "OMP_NUM_THREADS"
OVERRIDING: Final = "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS"
"""If one of these variables is set, its library ignores `OPENMP`."""


class CallCores:
    """Use this with the executor's lock. Nested calls begin while their callers wait."""

    def __init__(self) -> None:
        self._calls: dict[object, tuple[int, int]] = {}
        """The thread and the number of cores of each running call, the latest last."""
        self._usual: dict[str, int] = {}
        """The number of threads of each library before the first of these calls, by its file."""
        self._variables: dict[str, str | None] = {}

    @contextmanager
    def used(self, num_cpus: float) -> Iterator[None]:
        call = object()
        if not self._calls:
            names = [OPENMP, *filter(value_of, OVERRIDING)]
            self._variables = {name: value_of(name) for name in names}
        self._calls[call] = threading.get_ident(), max(1, int(num_cpus))
        try:
            self._apply(notes_usual=len(self._calls) == 1)
            yield
        finally:
            del self._calls[call]
            self._apply(notes_usual=False)

    def _apply(self, *, notes_usual: bool) -> None:
        from threadpoolctl import ThreadpoolController  # an executor without such calls saves the import

        of_process = [cores for _, cores in self._calls.values()]
        of_thread = [cores for thread, cores in self._calls.values() if thread == threading.get_ident()]
        for name, usual in self._variables.items():
            if value := str(of_process[-1]) if of_process else usual:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)
        libraries = ThreadpoolController().lib_controllers
        if notes_usual:
            self._usual = {each.filepath: each.num_threads for each in libraries}
        # A library that a call has loaded took its number from the variables of that call.
        variable = self._variables[OPENMP] or ""
        default = int(variable) if variable.isdecimal() else usable_cores()
        for library in libraries:
            cores = of_thread if library.user_api == "openmp" else of_process  # OpenMP's is for each thread
            library.set_num_threads(cores[-1] if cores else self._usual.get(library.filepath) or default)
