"""The synchronous functions that run on an executor.

Only one of them works at a time. The others wait for calls that they have made (see `run_thread.py`).
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from ray_sched.core.runs.events import Run
from ray_sched.core.runs.load import FOR_READER, ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.code.program_modules import ProcessState
from ray_sched.executor.process.call_settings import CallCores, SavedChanges


class Abandoned(BaseException):
    """Raised in the thread of an abandoned function. `except Exception` does not catch it."""


@dataclass(eq=False)
class RunningFunction:
    """A function and the requests that it runs for. A `setup` has none."""

    function: str
    requests: tuple[RunRequest, ...]
    depth: int
    began: float
    """When it started, in seconds of the monotonic clock."""
    ends_at: float
    """When its time limit is over."""
    thread: int = field(default_factory=threading.get_ident)
    """0 for a task of the event loop."""
    has_returned: bool = field(default=False, init=False)
    """True while its result is being sent. The time limit does not apply to that."""
    is_abandoned: bool = field(default=False, init=False)
    """True if its calls end with an error, whatever its thread still does: see `time_limits.py`."""
    stopped_at: float = field(default=math.inf, init=False)
    """When its present grace period began. A cancelled task has one, and so has an abandoned function."""
    raised_at: float = field(default=-math.inf, init=False)
    """When `Abandoned` was last raised in its thread."""
    answer: Callable[[], None] | None = field(default=None, init=False)
    """After a stop: ends its calls with their error. That may wait, because it frees their lock or limit."""
    is_frozen: bool = field(default=False, init=False)
    """True if the function must never return from its present wait, because it has lost its lock or limit."""
    waiting_threads: int = field(default=0, init=False)
    """How many of its threads wait for other calls."""
    waits: int = field(default=0, init=False)
    """How often it has begun to wait."""
    waiting_depth: int = field(default=0, init=False)
    """While it waits: only deeper calls may run."""
    needs: ProcessState | None = field(default=None, init=False)
    """Until it works again after a wait: the program and the variables with which it continues."""
    changes: SavedChanges | None = field(default=None, init=False)
    """After a wait has begun: the environment variables and the working directory that it has set."""
    cores: CallCores | None = field(default=None, init=False)
    """Set if it has `num_cpus`, once it is loaded."""
    on_limit: Callable[[], None] = lambda: None
    """Called when `ends_at` has changed."""

    def set_limit(self, ends_at: float) -> None:
        if ends_at != self.ends_at:
            self.ends_at = ends_at
            self.on_limit()

    def on_return(self) -> None:
        self.has_returned = True
        if self.ends_at < math.inf:
            self.set_limit(math.inf)

    def end_calls(self) -> None:
        """Call `answer`, unless that is done."""
        answer, self.answer = self.answer, None
        if answer is not None:
            answer()


class CallStack:
    """The functions that run now. Only the thread that holds the executor's lock may change them.

    `set_alarm` gets the `ends_at` of all functions, whenever the alarm may have to change. It returns whether
    the alarm is set.
    """

    def __init__(self, load: ExecutorLoad, set_alarm: Callable[[list[float]], bool]) -> None:
        self.all: list[RunningFunction] = []
        """All running functions, including those that wait. The latest is last."""
        self.abandoned: list[RunningFunction] = []
        """The abandoned functions whose threads have not returned yet. They are not in `all`."""
        self._waiting_depths = load.waits
        self._load = load
        self._set_alarm = set_alarm
        self._has_alarm = False

    @property
    def is_busy(self) -> bool:
        """Whether a function runs that does not wait for another call."""
        return len(self.all) > len(self._waiting_depths)

    @property
    def open_runs(self) -> int:
        """How many calls run and do not wait for others. Any thread may read it."""
        return sum([len(each.requests) or 1 for each in self.all.copy() if not each.waiting_threads])

    @property
    def cores(self) -> CallCores | None:
        """The cores of the latest function that does not wait for a call."""
        working = [each for each in self.all if not each.waiting_threads]
        return working[-1].cores if working else None

    def of_this_thread(self) -> RunningFunction | None:
        """Return the function that the present thread runs."""
        return next((each for each in self.all.copy() if each.thread == threading.get_ident()), None)

    def begin(self, run: Run) -> RunningFunction:
        """Add a function that starts now."""
        requests, first = run.requests, run.requests[0]
        function = RunningFunction(first.function, requests, first.header.depth, time.monotonic(), math.inf)
        function.on_limit = self._on_limit
        limit_s = first.header.time_limit_s
        if run.batched:
            limit_s = max([request.header.time_limit_s for request in requests])
            function.depth = max([request.header.depth for request in requests])
        self.all.append(function)
        if limit_s:
            function.set_limit(function.began + limit_s)
        elif self._has_alarm:
            self._on_limit()
        return function

    def begin_setup(self, function: str) -> RunningFunction:
        """Add the `setup` of a function, which starts now."""
        setup = RunningFunction(
            f"setup of {function}", (), self._load.least_depth, time.monotonic(), math.inf
        )
        self.all.append(setup)
        return setup

    def end(self, function: RunningFunction) -> None:
        """Remove a function that has returned."""
        if function.is_abandoned:
            self.abandoned.remove(function)
            return
        self.all.remove(function)
        if not function.has_returned:
            function.on_return()
        self._load.is_late = False
        if self._has_alarm:
            self._on_limit()
        if function.waiting_threads:  # it has started threads that still wait
            self._waiting_depths.remove(function.waiting_depth)

    def abandon(self, function: RunningFunction) -> None:
        """Remove a function that still runs."""
        self.end(function)
        function.is_abandoned = True
        self.abandoned.append(function)

    def begin_wait(self, function: RunningFunction, needs: ProcessState | None, *, for_reader: bool) -> bool:
        """Note that a thread of a function waits. Return whether other calls may run because of that."""
        function.waiting_threads += 1
        if function.waiting_threads > 1 or function not in self.all:
            return False
        function.waits += 1
        function.needs = needs
        function.waiting_depth = FOR_READER if for_reader else function.depth
        self._waiting_depths.append(function.waiting_depth)
        self._load.is_late = False
        return True

    def end_wait(self, function: RunningFunction) -> bool:
        """Undo `begin_wait`. Return whether the function works again."""
        function.waiting_threads -= 1
        if function.waiting_threads or function not in self.all:
            return False
        self._waiting_depths.remove(function.waiting_depth)
        return True

    def update_alarm(self) -> None:
        """Set the alarm again, because a call has left the process."""
        if self._has_alarm:
            self._on_limit()

    def _on_limit(self) -> None:
        self._has_alarm = self._set_alarm([each.ends_at for each in self.all])
