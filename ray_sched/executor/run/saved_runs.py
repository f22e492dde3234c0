"""Saves the list of recent runs before an executor exits to stop a function. The next process reads it."""

from __future__ import annotations

import contextlib
import marshal
from collections.abc import Sequence
from pathlib import Path

from ray_sched.core.runs.run_log import FinishedRun


def save(path: Path, runs: Sequence[FinishedRun]) -> None:
    with contextlib.suppress(OSError):  # only the history gets lost
        path.write_bytes(marshal.dumps([tuple(run) for run in runs]))


def take(path: Path) -> list[FinishedRun]:
    """Return the runs, and remove the file. Return [] if there is none."""
    try:
        content = path.read_bytes()
        path.unlink()
        return [FinishedRun(*run) for run in marshal.loads(content)]
    except (OSError, ValueError, EOFError, TypeError):  # another Python version may have written it
        return []
