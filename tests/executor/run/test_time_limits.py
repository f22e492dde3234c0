"""Stopping functions. `test_deaths.py` and `tests/system` have the cases with real executors."""

import math
from types import SimpleNamespace
from unittest.mock import MagicMock

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import CancelledCalls
from ray_sched.core.executing.events import CallRequest
from ray_sched.executor.run.running import RunningFunction
from ray_sched.executor.run.time_limits import TimeLimits
from ray_sched.wire import cloudburst_pb2 as cb


def request(id):
    call = cb.FunctionCall(name="f", id=id)
    return CallRequest(call, 1, Destination.of_call(call))


def test_the_short_call_after_a_cancelled_one_is_not_stopped_in_its_place(tmp_path):
    function, exits = RunningFunction("f", (request("a-1"),), 0, 1.0, math.inf), []
    parts = MagicMock(runs_path=tmp_path / "runs")
    parts.arrivals.cancelled, parts.async_calls.all = CancelledCalls(), []
    parts.arrivals.cancelled.add("a-1", 1.0)
    parts.runner.runs.after.return_value = []
    # The next call begins while the I/O thread waits for the lock.
    parts.lock.__enter__.side_effect = lambda: setattr(function, "requests", (request("a-2"),))
    run_thread = MagicMock(running=SimpleNamespace(all=[function]))
    TimeLimits(parts, run_thread, lambda: exits.append(1)).check(1.0)
    assert function.requests[0].id == "a-2"
    assert not exits and not parts.answers.error.called
