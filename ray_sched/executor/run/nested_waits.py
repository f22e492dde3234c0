"""Lets an executor run other calls while a function waits for a call that it has made.

A new thread does the run thread's work until the wait ends. It runs only calls that are deeper than all calls
that wait here. So the deepest call never waits for a shallower one (see `runtime/nesting.py`).

A call's *depth* is its level of nesting: 0 if a program made it, 1 if a function of depth 0 did, and so on.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import Final

from ray_sched.executor.parts import Components
from ray_sched.executor.run.call_stack import Abandoned, RunningFunction
from ray_sched.runtime import nesting
from ray_sched.sleeping import sleep

POLL_S: Final = 0.001


class NestedWaits:
    """Both functions are called with the executor's lock.

    Args:
        work_while: Does the run thread's work while the given condition is true.
        report: Reports the load to the schedulers.
    """

    def __init__(
        self, parts: Components, work_while: Callable[[Callable[[], bool]], None], report: Callable[[], None]
    ) -> None:
        self._parts = parts
        self._work_while = work_while
        self._report = report

    @contextlib.contextmanager
    def waiting(self, function: RunningFunction, for_reader: bool = False) -> Iterator[None]:
        """Run other calls while a thread of this function waits for a call, or for its reader."""
        parts, programs = self._parts, self._parts.programs
        with parts.lock:
            needs = None if programs is None else programs.state
            if parts.stack.begin_wait(function, needs, for_reader=for_reader):
                given = function, function.waits
                threading.Thread(target=self._work, args=given, name="executor-nested", daemon=True).start()
                self._report()
        try:
            yield
        finally:
            with parts.lock:
                if parts.stack.end_wait(function):
                    self._report()
                    parts.receiver.wake()  # the thread that took over
                    self._restore_variables(function)
                    function.needs = function.needs if function.waiting_threads else None
            if function.is_frozen and function.thread == threading.get_ident():
                nesting.freeze()
        if function.is_abandoned and function.thread == threading.get_ident():
            raise Abandoned

    def _work(self, function: RunningFunction, wait: int) -> None:
        parts = self._parts

        def is_waiting() -> bool:
            return function.waiting_threads > 0 and function.waits == wait and function in parts.stack.all

        parts.thread_settings.apply()
        with parts.lock:
            self._work_while(is_waiting)
        parts.receiver.wake()  # events that this thread has received may be for another one now

    def _restore_variables(self, function: RunningFunction) -> None:
        """Restore the module variables that a function had before its wait, once no other one executes."""
        parts = self._parts
        if parts.programs is None or function.needs is None or parts.programs.is_in(*function.needs):
            return
        # This is rare, so the functions do not pay for a notification at their ends.
        while parts.occupancy.has_working_call(besides=function) and not function.is_abandoned:
            with parts.unlocked:
                sleep(POLL_S)
        if not function.is_abandoned:
            parts.programs.resume(*function.needs)
