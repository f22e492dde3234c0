"""The latest runs of an executor."""

from __future__ import annotations

from collections import deque
from typing import Any, Final, NamedTuple

MAX_RETURNED = 2_000
"""The most runs that `RunLog.after` returns."""
ALL: Final = -(2**62)
"""For `RunLog.after`: a number before that of each run."""

CANCELLED: Final = "was cancelled"
"""How the error of a cancelled call begins."""


class FinishedRun(NamedTuple):
    number: int
    """The executor's actor numbers its runs from 1."""
    id: str
    function: str
    """The function's name; "" if only the call is known."""
    dag: str
    """The DAG's name; "" for a call of a single function."""
    began_unix_s: float
    run_s: float
    error: str = ""
    """The error's type and text; "" if there was none."""
    traceback: str = ""
    arguments: str = ""
    """A short text of the arguments; "" if they are hidden."""


class RunLog:
    """The latest `kept` runs. One thread may add runs while others read."""

    def __init__(self, kept: int) -> None:
        self._runs: deque[tuple[Any, ...]] = deque(maxlen=kept)  # named tuples take longer to make
        self._number = 0

    def add(
        self,
        id: str,
        function: str,
        dag: str,
        ended_unix_s: float,
        run_s: float,
        failed: tuple[str, str],
        arguments: str = "",
    ) -> None:
        """Add a run. `failed` has its error and the traceback, or two empty texts."""
        self._number += 1
        self._runs.append((self._number, id, function, dag, ended_unix_s - run_s, run_s, *failed, arguments))

    def append(self, run: FinishedRun) -> None:
        """Add a run from another log. It gets the next number."""
        self._number += 1
        self._runs.append(run._replace(number=self._number))

    def skip(self, count: int) -> None:
        """Count runs that get no entries."""
        self._number += count

    def after(self, number: int, most: int = MAX_RETURNED) -> list[FinishedRun]:
        """Return the runs that followed the run with this number; if there are too many, the latest ones."""
        missing = min(self._number - number, most)
        latest = list(self._runs)[-missing:] if missing > 0 else []
        return [run for run in map(FinishedRun._make, latest) if run.number > number]
