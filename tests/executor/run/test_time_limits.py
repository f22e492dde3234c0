"""Stopping functions. `test_call_stack.py` and `tests/system` have the cases with real executors."""

import threading
from math import inf
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from ray_sched.core.runs.events import Run
from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest, run_header
from ray_sched.executor.process import alarm
from ray_sched.executor.run.async_calls import AsyncCall, AsyncCalls
from ray_sched.executor.run.call_stack import CallStack, RunningFunction
from ray_sched.executor.run.event_loop import TaskStep
from ray_sched.executor.run.time_limits import TimeLimits
from ray_sched.wire import calls_pb2 as pb


@pytest.fixture
def parts():
    parts = MagicMock()
    parts.async_calls.all, parts.endings.runs.after.return_value = [], []
    parts.occupancy.restart_reason = ""
    return parts


def overdue():
    return RunningFunction("f", (RunRequest("id", run_header(b"", ("f",)), b""),), 0, 1.0, 2.0)


def test_the_call_after_an_overdue_one_is_not_stopped_in_its_place(parts):
    running, exited = SimpleNamespace(all=[overdue()]), threading.Event()
    parts.stack = running
    # The next call begins while the I/O thread waits for the lock.
    parts.lock.__enter__.side_effect = lambda: setattr(running, "all", [overdue()])
    TimeLimits(parts, MagicMock(), exited.set).check(2.0)
    assert parts.lock.__enter__.called
    assert not exited.is_set() and not parts.endings.end.called


def test_no_call_can_start_between_the_error_and_the_end_of_the_process(parts):
    events = []
    parts.lock.__exit__.side_effect = lambda *error: events.append("unlocked")
    parts.endings.end.side_effect = lambda *ending: events.append("error")
    parts.stack = SimpleNamespace(all=[overdue()], abandoned=[], abandon=lambda function: None)
    parts.occupancy.has_calls = False
    TimeLimits(parts, MagicMock(), lambda: events.append("exit")).check(2.0)
    assert events == ["error", "exit", "unlocked"]


@pytest.mark.parametrize(
    ("of_functions", "of_tasks", "ends_at"),
    [([5], [], 5), ([5, 9], [7], 9), ([5], [7], 7), ([5], [inf], 3605), ([inf, 5], [], 3605)],
)
def test_the_alarm_waits_for_the_other_calls(monkeypatch, of_functions, of_tasks, ends_at):
    library = MagicMock()
    monkeypatch.setattr(alarm, "_timer", lambda: (library, "timer"))
    monkeypatch.setattr(alarm, "time", SimpleNamespace(monotonic=lambda: 0.0))
    alarm.set_for(of_functions, of_tasks, 3600)
    times = alarm._TIMES.pack(0, 0, int(ends_at + alarm.GRACE_S), 0)
    library.timer_settime.assert_called_once_with("timer", 0, times, None)


def limited(limit_s):
    header = pb.CallHeader(name="f", options=pb.CallOptions(time_limit_ms=1000 * limit_s))
    return RunRequest("id", run_header(header.SerializeToString()), b"")


def test_the_alarm_follows_the_functions_that_begin_and_end():
    alarms = []
    running = CallStack(
        ExecutorLoad(), lambda limits: alarms.append(limits) or min(limits, default=inf) < inf
    )
    running.end(running.begin(Run((limited(0),), False)))
    outer = running.begin(Run((limited(5),), False))
    running.end(running.begin(Run((limited(0),), False)))
    assert alarms == [[outer.ends_at], [outer.ends_at, inf], [outer.ends_at]]


def test_tasks_get_the_time_back_for_which_a_stopped_one_has_blocked_them():
    loop = MagicMock()
    tasks = AsyncCalls(MagicMock(), loop, MagicMock(), MagicMock(), MagicMock(), MagicMock())
    blocker, other, urgent = (
        AsyncCall("f", (limited(limit_s),), 0, began, began + limit_s, 0, caller=MagicMock(), at_once=100)
        for limit_s, began in [(10, 2), (10, 0), (1, 2)]
    )
    tasks.all = dict.fromkeys([blocker, other, urgent])
    loop.step = TaskStep(blocker.caller, 2, 0)
    assert tasks.extend_blocked_deadlines(11) == [other] and other.ends_at == 10
    for now in 12, 18:
        assert other in tasks.extend_blocked_deadlines(now) and other.ends_at == now + 8
    assert blocker.ends_at == 12
