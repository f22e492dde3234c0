"""The functions that run on an executor, and what runs while they wait for other calls.

An executor runs one function at a time. If that function calls another one and waits for the result, a new
thread takes over until the wait ends. It runs only calls that are deeper than all calls that wait here. So
the deepest call never waits for a shallower one, and there is no deadlock (see `runtime.nesting`).

A function that has to stop while the process has other calls is *abandoned*: see `time_limits.py`.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from ray_sched.core.runs.events import Run
from ray_sched.core.runs.load import FOR_READER, ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.executor.code.program_modules import LoadedPrograms, ProcessState
from ray_sched.runtime import nesting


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
    has_returned: bool = field(default=False, init=False)
    """True while its result is being sent. The time limit does not apply to that."""
    is_abandoned: bool = field(default=False, init=False)
    """True if its calls end with an error, whatever its thread still does."""
    is_frozen: bool = field(default=False, init=False)
    """True if it never returns from its present wait, because it has lost its lock or limit."""
    waiting_threads: int = field(default=0, init=False)
    """How many of its threads wait for other calls."""
    waits: int = field(default=0, init=False)
    """How often it has begun to wait."""
    waiting_depth: int = field(default=0, init=False)
    """While it waits: only deeper calls may run."""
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


class RunningFunctions:
    """The functions that run now. Only the thread that holds `lock` may change them.

    Args:
        report: Reports the load to the schedulers.
        wake: Makes a thread that waits for messages look for other work.
        work_while: Does the run thread's work while the given condition is true. Called with the lock.
        set_alarm: Gets the `ends_at` of all functions, whenever the alarm may have to change.
    """

    def __init__(
        self,
        lock: threading.Lock,
        load: ExecutorLoad,
        report: Callable[[], None],
        wake: Callable[[], None],
        work_while: Callable[[Callable[[], bool]], None],
        programs: LoadedPrograms | None = None,
        set_alarm: Callable[[list[float]], None] = lambda limits: None,
    ) -> None:
        self.all: list[RunningFunction] = []
        """All running functions, including those that wait."""
        self.abandoned: list[RunningFunction] = []
        """The abandoned functions whose threads have not returned yet. They are not in `all`."""
        self.work_conditions: dict[int, Callable[[], bool]] = {}
        """The condition of `work_while`, for each thread that is in it."""
        self._lock = lock
        self._waiting_depths = load.waits
        self._load = load
        self._report = report
        self._wake = wake
        self._work_while = work_while
        self._programs = programs
        self._set_alarm = set_alarm
        self._has_alarm = False
        self._changed = threading.Condition(lock)
        """Notified when a function has ended or begins to wait."""

    @property
    def is_busy(self) -> bool:
        """Whether a function runs that does not wait for another call."""
        return len(self.all) > len(self._waiting_depths)

    @property
    def least_depth(self) -> int:
        """How deep a call must be to run now."""
        return self._load.least_depth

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

    def _on_limit(self) -> None:
        limits = [each.ends_at for each in self.all]
        self._has_alarm = min(limits, default=math.inf) < math.inf
        self._set_alarm(limits)

    def update_alarm(self) -> None:
        """Set the alarm again, because a call has left the process."""
        if self._has_alarm:
            self._on_limit()

    def begin_setup(self, function: str) -> RunningFunction:
        """Add the `setup` of a function, which starts now."""
        self.all.append(
            RunningFunction(f"setup of {function}", (), self.least_depth, time.monotonic(), math.inf)
        )
        return self.all[-1]

    @property
    def open_runs(self) -> int:
        """How many calls run and do not wait for others. Any thread may read it."""
        return sum([len(each.requests) or 1 for each in self.all.copy() if not each.waiting_threads])

    def end(self, function: RunningFunction) -> None:
        """Remove a function that has returned."""
        if function.is_abandoned:
            self.abandoned.remove(function)
            self._wake()  # the thread that took over
            return
        self.all.remove(function)
        if not function.has_returned:
            function.on_return()
        self._load.is_late = False
        if self.all:
            self.update_alarm()
            self._changed.notify_all()
        if function.waiting_threads:  # it has started threads that still wait
            self._waiting_depths.remove(function.waiting_depth)

    def abandon(self, function: RunningFunction) -> None:
        """Remove a function that still runs. A new thread does the work of its thread until it returns."""
        self.end(function)
        function.is_abandoned = True
        self.abandoned.append(function)
        nesting.disregard(function.requests)
        condition = self.work_conditions[function.thread]
        self._start_thread(lambda: function in self.abandoned and condition())
        self._wake()  # if the function waits, a thread has taken over for that

    @contextlib.contextmanager
    def waiting(self, function: RunningFunction, for_reader: bool = False) -> Iterator[None]:
        """Run other calls while a thread of this function waits for a call, or for its reader."""
        with self._lock:
            function.waiting_threads += 1
            if function.waiting_threads == 1 and function in self.all:
                function.waits = wait = function.waits + 1
                self._start_thread(
                    lambda: function.waiting_threads > 0 and function.waits == wait and function in self.all
                )
                function.waiting_depth = FOR_READER if for_reader else function.depth
                self._waiting_depths.append(function.waiting_depth)
                self._load.is_late = False
                self._report()
            self._changed.notify_all()
            before = None if self._programs is None else self._programs.state
        try:
            yield
        finally:
            with self._lock:
                function.waiting_threads -= 1
                if not function.waiting_threads and function in self.all:
                    self._waiting_depths.remove(function.waiting_depth)
                    self._report()
                    self._wake()  # the thread that took over
                    self._take_back(function, before)
            if function.is_frozen and function.thread == threading.get_ident():
                nesting.freeze()
        if function.is_abandoned and function.thread == threading.get_ident():
            raise Abandoned

    def _take_back(self, function: RunningFunction, before: ProcessState | None) -> None:
        """Switch the process back to the program and variables of a function that has waited.

        If other functions need another program or other variables, this first waits until they end or wait.
        """
        programs = self._programs
        if programs is not None and before is not None and not programs.is_in(*before):
            self._changed.wait_for(
                lambda: all(other is function or other.waiting_threads for other in self.all)
            )
            programs.enter(*before)

    def _start_thread(self, condition: Callable[[], bool]) -> None:
        """Run other calls in a new thread while the condition is true."""
        threading.Thread(
            target=self._run_others, args=(condition,), name="executor-nested", daemon=True
        ).start()

    def _run_others(self, condition: Callable[[], bool]) -> None:
        with self._lock:
            self._work_while(condition)
        self._wake()  # events that this thread has received may be for another one now
