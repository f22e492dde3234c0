"""Stopping functions. `test_running.py` and `tests/system` have the cases with real executors."""

import threading
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from ray_sched.core.runs.requests import RunRequest, run_header
from ray_sched.executor.run.call_stack import RunningFunction
from ray_sched.executor.run.time_limits import TimeLimits


@pytest.fixture
def parts(tmp_path):
    parts = MagicMock(runs_path=tmp_path / "runs")
    parts.async_calls.all, parts.endings.runs.after.return_value = [], []
    return parts


def overdue():
    return RunningFunction("f", (RunRequest("id", run_header(b"", ("f",)), b""),), 0, 1.0, 2.0)


def test_the_call_after_an_overdue_one_is_not_stopped_in_its_place(parts):
    running, exited = SimpleNamespace(all=[overdue()]), threading.Event()
    # The next call begins while the I/O thread waits for the lock.
    parts.lock.__enter__.side_effect = lambda: setattr(running, "all", [overdue()])
    TimeLimits(parts, MagicMock(running=running), exited.set).check(2.0)
    assert parts.lock.__enter__.called
    assert not exited.is_set() and not parts.endings.end.called


def test_no_call_can_start_between_the_error_and_the_end_of_the_process(parts):
    events = []
    parts.lock.__exit__.side_effect = lambda *error: events.append("unlocked")
    parts.endings.end.side_effect = lambda *ending: events.append("error")
    run_thread = MagicMock(running=SimpleNamespace(all=[overdue()]))
    TimeLimits(parts, run_thread, lambda: events.append("exit")).check(2.0)
    assert events == ["error", "exit", "unlocked"]
