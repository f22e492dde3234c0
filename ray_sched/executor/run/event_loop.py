"""The event loop of an executor's async functions, which has a thread of its own.

If a stopped task blocks that thread, a new thread runs the loop. The other tasks need the same loop, because
their futures, timers and connections belong to it.

All executors of local groups share one loop, which runs until their process exits. They also share the
process's modules, and a pool or a client in a module works only on the loop that has first used it.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import os
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.runtime import nesting
from ray_sched.runtime.asyncio_internals import MovableLoop
from ray_sched.runtime.remote_errors import add_note

_SIGNS_OF_OTHER_LOOP: Final = "attached to a different loop", "different event loop", "Event loop is closed"
_MAX_CHAINED: Final = 10


class TaskStep(NamedTuple):
    """What a task does between two waits."""

    caller: nesting.Caller | None
    """The function that has started the task."""
    began: float
    thread: int


class _Loop(MovableLoop):
    run_step: Callable[..., None]

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Tasks take each step through this method."""
        return super().call_soon(self.run_step, callback, *args, context=context)


class EventLoop:
    """A loop that starts at its first use."""

    def __init__(self, settings: CallSettings, *, is_shared: bool = False) -> None:
        self.is_shared = is_shared
        self.step: TaskStep | None = None
        """The step that runs now."""
        self._settings = settings
        self._loop: _Loop | None = None
        self._thread: threading.Thread | None = None
        self._replacing = threading.Lock()

    @property
    def is_this_thread(self) -> bool:
        return threading.current_thread() is self._thread

    def started(self) -> asyncio.AbstractEventLoop:
        """Return the running loop."""
        with self._replacing:
            if self._loop is None:
                self._loop = _Loop()
                self._loop.run_step = self._run_step
                self._start_thread(self._loop)
            return self._loop

    def tasks(self) -> set[asyncio.Task[Any]]:
        return set() if self._loop is None else asyncio.all_tasks(self._loop)

    def prepare_again(self) -> None:
        """Give the present thread of the loop the captured settings, if the loop has one."""
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._settings.prepare_thread, context=contextvars.Context())

    def replace_thread(self, step: TaskStep) -> None:
        """Run the loop in a new thread if a step still blocks it. The blocked thread ends after that step."""
        with self._replacing:
            if self._loop is not None and self.step is step:
                self._loop.leave_thread()
                self.step = None
                self._start_thread(self._loop)

    def close(self) -> None:
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.call_soon_threadsafe(loop.stop)

    def _start_thread(self, loop: _Loop) -> None:
        self._thread = threading.Thread(target=self._run, args=(loop,), name="executor-async", daemon=True)
        self._thread.start()

    def _run(self, loop: _Loop) -> None:
        self._settings.prepare_thread()
        while self._loop is loop:
            with contextlib.suppress(SystemExit, KeyboardInterrupt):  # the task has them as its error, too
                loop.run_forever()
            if not self.is_this_thread:
                loop.on_former_thread_ended()
                return
        loop.close()

    def _run_step(self, callback: Callable[..., None], *args: Any) -> None:
        self.step = step = TaskStep(nesting.caller.get(), time.monotonic(), threading.get_ident())
        try:
            self._settings.enter_thread()
            callback(*args)
        finally:
            with self._replacing:
                if self.step is not step:
                    raise SystemExit  # asyncio would catch other errors, and run further steps here
                self.step = None


def loop_of_local_groups() -> EventLoop:
    return _shared_loop(os.getpid())


@functools.cache
def _shared_loop(pid: int) -> EventLoop:
    """A forked process needs its own, because it has no thread of its parent."""
    return EventLoop(CallSettings(owns_process=False), is_shared=True)


def explain_other_loop(error: BaseException) -> None:
    """Add advice to the error of an async function that has used an object of another event loop."""
    chained: BaseException | None = error
    for _ in range(_MAX_CHAINED):  # libraries raise their own errors while they clean up
        if type(chained) is RuntimeError and any(sign in str(chained) for sign in _SIGNS_OF_OTHER_LOOP):
            add_note(
                error,
                "Async functions run on their executor's event loop. A pool or a client that a test, a "
                "fixture or asyncio.run has used belongs to another loop. Give the function one of its own: "
                "create it in an async setup, as in @ray_sched.function(setup=open_pool).",
            )
            return
        chained = None if chained is None else chained.__context__


def create_loops_on_demand() -> None:
    """On an executor: let `asyncio.get_event_loop()` work in functions, as in a `ProcessPoolExecutor`.

    Python creates a loop on demand only for the main thread, but nested and threaded calls run in others.
    Since 3.14, it creates none.
    """
    if sys.version_info >= (3, 14):
        return

    class _Policy(asyncio.DefaultEventLoopPolicy):
        def get_event_loop(self) -> asyncio.AbstractEventLoop:
            if nesting.caller.get() is None:
                return super().get_event_loop()
            with contextlib.suppress(RuntimeError):
                if not (loop := super().get_event_loop()).is_closed():  # by an earlier call
                    return loop
            self.set_event_loop(loop := self.new_event_loop())
            return loop

    asyncio.set_event_loop_policy(_Policy())
