"""Runs the calls of async functions side by side, in an event loop with a thread of its own.

1. A call counts as the executor's load until it waits for the first time.
2. With `executor.max_async_calls` calls of one depth, only deeper calls have room (see `runtime/nesting.py`).
3. The process belongs to one program at a time (see `program_modules.py`). Each step of a task gives it to
   the task's program. So tasks pause while a plain function of another program runs. Such a function starts
   only if it is known to be short. Otherwise it is postponed: see `core/runs/postponed.py`.
4. A plain function with a time limit is postponed, too, because only the end of the process is sure to stop
   it. No call is postponed if a task may be waiting for it.
5. A call is stopped by cancelling its task. A task that goes on is abandoned: see `time_limits.py`. If it
   blocks the loop's thread, a new thread runs the loop. The other calls get their lost time back.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import contextvars
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.postponed import PostponedCalls
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.executor.code.program_modules import LoadedPrograms, ProcessState
from ray_sched.executor.run.invocation import Failed, StoppedError
from ray_sched.runtime import nesting

SHORT_S: Final = 0.01
STOP_S: Final = 5.0
"""Time that a cancelled task has to end."""
BLOCKED_S: Final = 1.0
"""A step of a task that takes this long blocks the event loop."""
SHORTEST_RUN_S: Final = 0.0002
"""What it takes to start and end a task."""


@dataclass(eq=False)
class AsyncCall:
    request: RunRequest
    state: ProcessState
    began: float
    caller: nesting.Caller | None
    finish: Callable[[Any], None] | None
    """Takes the result, or a `Failed`. None when that is done."""
    task: asyncio.Task[Any] | None = None
    stopped_at: float = math.inf
    answer: Callable[[], None] | None = None
    """Answers a stopped call with a lock or a limit, which it keeps until its task has ended."""
    lost_s: float = 0.0
    """How long stopped calls have blocked the loop. This does not count against its time limit."""

    @property
    def ends_at(self) -> float:
        """When its time limit is over."""
        return self.began + self.lost_s + (self.request.header.time_limit_s or math.inf)

    @property
    def needed_depth(self) -> float:
        """The least depth of the calls for which it may be waiting."""
        if self.request.is_stalled:  # its reader may wait for any call
            return 0
        return 1 if self.caller is None or self.caller.has_called else math.inf


_state: contextvars.ContextVar[ProcessState | None] = contextvars.ContextVar("state", default=None)


class _Loop(asyncio.SelectorEventLoop):
    step: Callable[..., None]
    _thread_id: int | None

    def leave_thread(self) -> None:
        """Let another thread run this loop, although the present one is in the middle of a step."""
        if (task := asyncio.current_task(self)) is not None:
            with contextlib.suppress(RuntimeError):  # from Python 3.14, each thread has its own current task
                asyncio._leave_task(self, task)
        self._thread_id = None

    def on_former_thread_ended(self) -> None:
        """Undo the end of `run_forever` in a former thread, and run the callbacks that it has added."""
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(lambda: setattr(self, "_thread_id", threading.get_ident()))

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        """Tasks take each step through this method."""
        return super().call_soon(self.step, callback, *args, context=context)


class AsyncCalls:
    """Only the thread that holds `lock` may call its methods, unless they say otherwise.

    `on_change` is called with the lock when the load has changed. `resume` queues postponed requests again.
    """

    def __init__(
        self,
        lock: threading.Lock,
        load: ExecutorLoad,
        programs: LoadedPrograms | None,
        limit: int,
        on_change: Callable[[], None],
        resume: Callable[[list[RunRequest]], None],
    ) -> None:
        self.all: dict[AsyncCall, None] = {}
        self.starting = 0
        """The calls that have not waited yet."""
        self.ended_at = 0.0
        self.is_busy: Callable[[], bool] = lambda: False
        """Returns whether a plain function runs."""
        self.on_end: Callable[[], None] = lambda: None
        """Called when a call has left `all`."""
        self.awaited: dict[int, ProcessState | None] = {}
        """The states of the tasks of `wait_for`, by the threads that wait."""
        self._lock = lock
        self._load = load
        self._programs = programs
        self._limit = limit
        self._on_change = on_change
        self._by_depth: Counter[int] = Counter()
        self._postponed = PostponedCalls()
        self._resume = resume
        self._abandoned: list[AsyncCall] = []
        self._least_depth = 0
        """Calls below this depth have no room, with or without tasks."""
        self._loop: _Loop | None = None
        self._thread: threading.Thread | None = None
        self._changed = threading.Condition(lock)
        self._stepping: ProcessState | None = None
        self._step_began = 0.0
        self._excused_at = 0.0
        """Up to this time, `AsyncCall.lost_s` is counted."""
        self._switching = 0
        """Threads that wait until they may give the process to another program."""
        if programs is not None:
            programs.before_change = self._await_step

    def start(
        self, request: RunRequest, work: Coroutine[Any, Any, Any], finish: Callable[[Any], None]
    ) -> None:
        """Start a task. `finish` gets its result, or a `Failed`, with the lock."""
        loop, context = self._running_loop(), self._context()
        state, caller = context[_state] or (None, {}), context.get(nesting.caller)
        call = AsyncCall(request, state, time.monotonic(), caller, finish)
        if not self.all:
            self._postponed.stay_open(call.began)
        self.all[call] = None
        self.starting += 1
        self._count(request.header.depth, 1)

        def begin() -> None:
            call.task = loop.create_task(work)
            call.task.add_done_callback(lambda task: self._on_done(call, task))
            loop.call_soon(self._on_started)

        loop.call_soon_threadsafe(begin, context=context)

    def wait_for(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine for a function that cannot go on without its result. The caller has no lock."""
        with self._changed:
            loop, context = self._running_loop(), self._context()
            self.awaited[threading.get_ident()] = context[_state]
        try:
            with nesting.waiting():
                done: concurrent.futures.Future[Any]
                done = context.run(asyncio.run_coroutine_threadsafe, work, loop)
                return done.result()
        finally:
            del self.awaited[threading.get_ident()]

    def admits(self, request: RunRequest) -> bool:
        """Return whether a plain function of the present program may start: see rules 3 and 4."""
        depth, programs = request.header.depth, self._programs
        if request.header.time_limit_s:
            may_share = False
        elif depth or programs is None or self._load.usual_s(request.function) < SHORT_S:
            may_share = True
        else:
            may_share = all(programs.is_in(*call.state) for call in self.all)
        return may_share or depth >= self._needed_depth()

    def postpone(self, request: RunRequest) -> None:
        """Keep a request that was not admitted."""
        self._postponed.add(request, time.monotonic())
        self._count(0, 0)

    def check_postponed(self, now: float) -> None:
        """Queue the postponed requests that may start, or have to go back. The caller has no lock."""
        postponed = self._postponed
        if postponed.until or postponed.least_depth:
            with self._lock:
                before = postponed.least_depth
                due = postponed.take_due(now, self._needed_depth())
                if due or postponed.least_depth != before:
                    self._resume(due)
                    self._count(0, 0)
                    self._on_change()

    def set_least_depth(self, depth: int) -> None:
        """Leave no room for calls below this depth, also after all tasks have ended."""
        if depth != self._least_depth:
            self._least_depth = depth
            self._count(0, 0)
            self._on_change()

    def _needed_depth(self) -> float:
        return min([call.needed_depth for call in self.all], default=math.inf)

    def stop(self, call: AsyncCall, error: StoppedError) -> None:
        """Answer a call with an error, and cancel its task."""
        finish, call.finish = call.finish, None
        if finish is not None:
            call.stopped_at = time.monotonic()
            self._running_loop().call_soon_threadsafe(lambda: call.task and call.task.cancel())
            if call.request.header.is_ruled:
                call.answer = partial(finish, Failed(error))
            else:
                finish(Failed(error))

    def excuse_held_up(self, now: float) -> list[AsyncCall]:
        """Return the calls that are not overdue now, because another one blocks the loop. Needs no lock.

        They get that time back if the other call is stopped. They wait for that up to their own limit again.
        """
        state, since = self._stepping, self._step_began
        calls = [*self.all.copy(), *self._abandoned]
        if (blocker := next((call for call in calls if call.state is state), None)) is None:
            return []
        others = [call for call in calls if call is not blocker and since < call.ends_at]
        if blocker.finish is None or now >= blocker.ends_at:
            for call in others:
                call.lost_s += max(0.0, now - max(since, call.began, self._excused_at))
            self._excused_at = now
            return others
        return [call for call in others if blocker.ends_at <= call.ends_at + call.request.header.time_limit_s]

    def is_stuck(self, call: AsyncCall, now: float) -> bool:
        """Return whether a stopped call goes on, and not because another call keeps it from ending."""
        is_stepping = self._stepping is call.state
        if call.finish is None and self._stepping is not None and not is_stepping:
            call.stopped_at = now
        return call in self.all and now - call.stopped_at > STOP_S and (is_stepping or not self.is_busy())

    def abandon(self, call: AsyncCall) -> Callable[[], None] | None:
        """Remove a call whose task goes on, and return its `answer`."""
        self._abandoned.append(call)
        del self.all[call]
        self._count(call.request.header.depth, -1)
        self.on_end()
        self._on_change()
        return call.answer

    def thread_blocked_by(self, state: ProcessState | None, now: float) -> int | None:
        """Return the thread of the event loop if a task with this state blocks it."""
        is_blocked = state is not None and self._stepping is state and now - self._step_began >= BLOCKED_S
        return self._thread.ident if is_blocked and self._thread is not None else None

    def replace_thread(self) -> None:
        """Run the loop in a new thread. The blocked one ends after its step.

        The tasks need their loop, because their futures, timers and connections belong to it.
        """
        if self._loop is not None:
            self._loop.leave_thread()
            self._stepping = None
            self._changed.notify_all()
            self._start_thread(self._loop)

    def close(self) -> None:
        """Send no further results."""
        for call in self.all.copy():
            call.finish = call.answer = None
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.call_soon_threadsafe(loop.stop)

    def _count(self, depth: int, added: int) -> None:
        self._by_depth[depth] += added
        postponed = self._postponed
        if not self.all and (postponed.until or postponed.least_depth):
            self._resume(postponed.take_all(time.monotonic()))
        full = [depth + 1 for depth, number in self._by_depth.items() if number >= self._limit]
        self._load.async_depth = max([*full, postponed.least_depth, self._least_depth])

    def _context(self) -> contextvars.Context:
        context = contextvars.copy_context()
        context.run(_state.set, (None, {}) if self._programs is None else self._programs.state)
        if (function := nesting.current()) is not None:
            own = replace(function, make_room=self._refuse_blocking, is_async=True)
            context.run(nesting.caller.set, own)
        return context

    def _refuse_blocking(self) -> AbstractContextManager[None]:
        if threading.current_thread() is self._thread:
            raise RaySchedError(
                "an async function must not block while it waits for another call: use await or async for, "
                "or wait in asyncio.to_thread"
            )
        return contextlib.nullcontext()

    def _running_loop(self) -> _Loop:
        if self._loop is None:
            self._loop = _Loop()
            self._loop.step = self._step
            self._start_thread(self._loop)
        return self._loop

    def _start_thread(self, loop: _Loop) -> None:
        self._thread = threading.Thread(target=self._run, args=(loop,), name="executor-async", daemon=True)
        self._thread.start()

    def _await_step(self) -> None:
        if self._stepping is not None:
            self._switching += 1
            self._changed.wait_for(lambda: self._stepping is None)
            self._switching -= 1

    # --- in the loop's thread ---

    def _run(self, loop: _Loop) -> None:
        while self._loop is loop:
            with contextlib.suppress(SystemExit, KeyboardInterrupt):  # the task has them as its error, too
                loop.run_forever()
            if self._thread is not threading.current_thread():
                loop.on_former_thread_ended()
                return
        loop.close()

    def _step(self, callback: Callable[..., None], *args: Any) -> None:
        state, programs, thread = _state.get(), self._programs, self._thread
        with self._changed:
            if state is not None and programs is not None:
                while self._switching or (self.is_busy() and not programs.is_in(*state)):
                    self._changed.wait(SHORT_S / 10)
                programs.enter(*state)
            self._stepping, self._step_began = state, time.monotonic()
        try:
            callback(*args)
        finally:
            with self._lock:
                if self._thread is not thread:
                    raise SystemExit  # asyncio would catch other errors, and run further steps here
                self._stepping = None
                self._changed.notify_all()

    def _on_started(self) -> None:
        with self._changed:
            self.starting -= 1
            self._on_change()

    def _on_done(self, call: AsyncCall, task: asyncio.Task[Any]) -> None:
        try:
            result = task.result()
        except BaseException as error:
            result = Failed(error)
        with self._changed:
            if call not in self.all:  # it was abandoned
                return
            finish, call.finish = call.finish, None
            try:
                if finish is not None:
                    finish(result)
                elif call.answer is not None:
                    call.answer()
            finally:
                del self.all[call]
                self._count(call.request.header.depth, -1)
                self.on_end()
                self.ended_at = now = time.monotonic()
                self._load.ran(
                    call.request.function, max((now - call.began) / self._limit, SHORTEST_RUN_S), now
                )
                self._on_change()
