"""Runs calls side by side: async functions as tasks of one event loop, and others in threads.

1. A task counts as the executor's load until it waits for the first time.
2. A call takes a share of the executor: one in `threads`, or in `executor.max_async_calls` for a task. If the
   calls of one depth fill the executor, only deeper calls may start (see `runtime/nesting.py`). If threads
   that wait for no call fill it, no call may start.
3. A task is stopped by cancelling it. A task that goes on is abandoned, and so is each stopped thread: see
   `time_limits.py`.
4. If a stopped task has blocked the loop, the other tasks get their lost time back.
5. Each call has a context of its own, with copies of the run thread's values: see `thread_settings.py`.
"""

from __future__ import annotations

import asyncio
import contextvars
import inspect
import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from queue import SimpleQueue
from typing import Any, Final, cast

from ray_sched.core.executors.executor import NO_CALLS
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.process.asgiref_internals import adopt_locals
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.executor.process.thread_settings import separate_context
from ray_sched.executor.run.call_stack import Abandoned, RunningFunction
from ray_sched.executor.run.endings import Endings
from ray_sched.executor.run.event_loop import EventLoop
from ray_sched.executor.run.invocation import Failed
from ray_sched.runtime import nesting

STOP_S: Final = 5.0
"""Time that a cancelled task has to end."""
BLOCKED_S: Final = 1.0
"""A step of a task that takes this long blocks the event loop."""
SHORTEST_RUN_S: Final = 0.0002
"""What it takes to start and end a task."""
WHOLE: Final = 2**60
"""The sum of the shares that fill an executor. Shares are integers, so that their sums are exact."""
EVERY_DEPTH: Final = NO_CALLS - 2
"""A depth above that of any call. It is below `NO_CALLS`, which tells the Ingress that the process ends."""


class CallThread(threading.Thread):
    """Calls the functions that it is given, one after the other."""

    def __init__(self) -> None:
        super().__init__(name="executor-call", daemon=True)
        self._work = SimpleQueue[Callable[[], None] | None]()

    def submit(self, work: Callable[[], None]) -> None:
        self._work.put(work)

    def close(self) -> None:
        """Let the thread exit after its work."""
        self._work.put(None)

    def run(self) -> None:
        while (work := self._work.get()) is not None:
            work()
            del work  # it refers to the call's arguments


class CallThreads:
    """The pool for calls with the option `threads`. It grows on demand. Each new thread calls `prepare`.

    A thread serves call after call, so that a session in a `threading.local` stays open. These are daemon
    threads, unlike those of a `ThreadPoolExecutor`: a blocked call of a local group must not hang its
    program.
    """

    def __init__(self, prepare: Callable[[], None]) -> None:
        self._prepare = prepare
        self._idle: list[CallThread] = []
        self._all: set[CallThread] = set()

    def acquire(self) -> CallThread:
        """Return an idle thread. Raises RuntimeError if the system allows no further one."""
        if self._idle:
            return self._idle.pop()
        thread = CallThread()
        thread.submit(self._prepare)
        thread.start()
        self._all.add(thread)
        return thread

    def release(self, thread: CallThread) -> None:
        if thread in self._all:
            self._idle.append(thread)

    def discard(self, thread: CallThread) -> None:
        self._all.discard(thread)
        thread.close()

    def clear(self) -> None:
        """Let all threads exit after their present calls. Later calls get new ones."""
        self._idle.clear()
        for thread in self._all.copy():
            self.discard(thread)


@dataclass(eq=False, kw_only=True)
class AsyncCall(RunningFunction):
    """A function that has left the run thread. It has exactly one request."""

    caller: nesting.Caller
    at_once: int
    """How many such calls fill the executor."""
    task: asyncio.Task[Any] | None = None
    waits_for_reader: bool = False
    has_outcome: bool = False
    """True if it has ended or was stopped. Only the first of these counts."""

    @property
    def limit_s(self) -> float:
        return self.requests[0].header.time_limit_s

    @property
    def may_wait(self) -> bool:
        """Whether it may be waiting for another call. For a task, that is not known exactly."""
        return self.waiting_threads > 0 if self.thread else self.caller.has_called


class AsyncCalls:
    """The running tasks and threaded calls.

    Only the thread that holds the executor's lock may call its methods, unless they say otherwise.
    `on_change` is called with the lock when the load has changed, and `send_status` after it.
    """

    def __init__(
        self,
        base: ExecutorBase,
        loop: EventLoop,
        endings: Endings,
        settings: CallSettings,
        on_change: Callable[[], None],
        send_status: Callable[[], None],
    ) -> None:
        self.all: dict[AsyncCall, None] = {}
        self.starting = 0
        """The calls that have not waited yet."""
        self.ended_at = 0.0
        self.awaited: dict[int, nesting.Caller] = {}
        """The callers of the tasks of `wait_for`, by the threads that wait."""
        self._awaited_futures: set[Future[Any]] = set()
        self._lock = base.lock
        self._load = base.load
        self._loop = loop
        self._settings = settings
        self.threads = CallThreads(settings.prepare_thread)
        self._endings = endings
        self._limit = base.config.executor.max_async_calls
        self._on_change = on_change
        self._send_status = send_status
        self._is_status_planned = False
        self._shares = defaultdict[int, int](int)
        """The sum of the running calls' shares (rule 2), by nesting depth.

        Threads that wait for no call also count for `EVERY_DEPTH`.
        """
        self._abandoned: list[AsyncCall] = []
        self._extended_at = 0.0
        """Up to this time, blocked tasks have got their lost time back."""

    @property
    def are_running(self) -> bool:
        """Whether the loop or a thread works for a call. Any thread may read it."""
        return bool(self.all or self.awaited)

    def caller_in_loop(self, running: RunningFunction) -> nesting.Caller | None:
        """Return the caller of a task, or of the coroutine for which a thread waits. Needs no lock."""
        return self.awaited.get(running.thread) if running.thread else cast(AsyncCall, running).caller

    def waits_for_a_call(self, running: RunningFunction) -> bool:
        """Return whether a function waits for another call, and not for its own coroutine. Needs no lock."""
        caller = self.caller_in_loop(running)
        if caller is None:
            return running.waiting_threads > 0
        step = self._loop.step
        return caller.open_waits > 0 and (step is None or step.caller is not caller)

    def start(self, request: RunRequest, work: Coroutine[Any, Any, Any]) -> None:
        """Start a task. Its result or error ends the request."""
        loop = self._loop.started()
        context = separate_context()
        caller = self._set_caller_in(context)
        self.starting += 1
        call = self._add(request, caller, self._limit, thread=0)

        def begin() -> None:
            adopt_locals()
            call.task = loop.create_task(self._run_task(call, work))
            call.task.add_done_callback(partial(self._on_task_done, call))
            loop.call_soon(self._on_started)

        loop.call_soon_threadsafe(begin, context=context)

    def start_in_thread(
        self, request: RunRequest, work: Callable[[], Any], at_once: int, context: contextvars.Context
    ) -> None:
        """Like `start`, for a synchronous function. Raises RuntimeError if no thread can start."""
        thread = self.threads.acquire()
        call = self._add(request, _copy_of_caller(), at_once, cast(int, thread.ident))
        call.caller.lend_capacity = partial(self._waiting, call)
        thread.submit(partial(context.run, self._run_in_thread, call, work, thread))
        if self._load.required_depth:
            self._report_change()

    def wait_for(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine for a function that cannot go on without its result. The caller has no lock."""
        context = contextvars.copy_context()  # the coroutine is a part of the same call
        with self._lock:
            loop = self._loop.started()
            self.awaited[threading.get_ident()] = self._set_caller_in(context)
        with nesting.waiting():
            future = context.run(asyncio.run_coroutine_threadsafe, _with_locals(work), loop)
            self._awaited_futures.add(future)
            try:
                result = future.result()
            finally:
                self._awaited_futures.remove(future)
                del self.awaited[threading.get_ident()], future  # its error refers to this frame
        if type(result) is not Failed:
            return result
        try:
            raise result.error
        finally:
            result.release()

    def stop(self, call: AsyncCall, failed: Failed) -> None:
        """Cancel a call's task if it has one, and end the call. With a lock or a limit, the end waits."""
        if call.has_outcome:
            return
        call.has_outcome = True
        call.stopped_at = time.monotonic()
        call.answer = partial(self._answer, call, failed)
        if not call.thread:
            self._cancel_task(call)
        if not call.requests[0].header.is_ruled:
            call.end_calls()

    def extend_blocked_deadlines(self, now: float) -> list[AsyncCall]:
        """Return the calls that are not overdue now, because another one blocks the loop. Needs no lock.

        They get that time back if the other call is stopped. They wait for that up to their own limit again.
        """
        step = self._loop.step
        calls = [call for call in (*self.all.copy(), *self._abandoned) if not call.thread]
        blocker = next((call for call in calls if step is not None and call.caller is step.caller), None)
        if step is None or blocker is None:
            return []
        others = [call for call in calls if call is not blocker and step.began < call.ends_at]
        if blocker.has_outcome or now >= blocker.ends_at:
            for call in others:
                call.ends_at += max(0.0, now - max(step.began, call.began, self._extended_at))
            self._extended_at = now
            return others
        return [call for call in others if blocker.ends_at <= call.ends_at + call.limit_s]

    def check_stuck(self, call: AsyncCall, now: float) -> bool:
        """Return whether a stopped call still runs after its grace period. A thread has none.

        The grace period starts again while another call blocks the loop.
        """
        step = self._loop.step
        if step is not None and step.caller is not call.caller and now - step.began >= BLOCKED_S:
            call.stopped_at = now
        is_over = bool(call.thread) or now - call.stopped_at > STOP_S
        return is_over and call in self.all and not call.has_returned

    def abandon(self, call: AsyncCall) -> None:
        """Remove a call that goes on. Its `answer` is left to the caller."""
        self._abandoned.append(call)
        self._remove(call)
        self._send_status()

    def close(self) -> None:
        """Send no further results."""
        for call in self.all.copy():
            call.has_outcome = True
            call.answer = None
        self.threads.clear()
        if self._loop.is_shared:
            self._leave_loop()
        else:
            self._loop.close()

    def _leave_loop(self) -> None:
        """Cancel this executor's tasks, and free the loop if one of them blocks it."""
        calls = [call for call in (*self.all.copy(), *self._abandoned) if not call.thread]
        for call in calls:
            self._cancel_task(call)
        for future in self._awaited_futures.copy():
            future.cancel()
        callers = [*(call.caller for call in calls), *self.awaited.copy().values()]
        step = self._loop.step
        if step is not None and step.caller in callers and time.monotonic() - step.began >= BLOCKED_S:
            self._loop.replace_thread(step)

    def _cancel_task(self, call: AsyncCall) -> None:
        self._loop.started().call_soon_threadsafe(_cancel, call)

    def _add(self, request: RunRequest, caller: nesting.Caller, at_once: int, thread: int) -> AsyncCall:
        header, now = request.header, time.monotonic()
        call = AsyncCall(
            request.function, (request,), header.depth, now, now + (header.time_limit_s or math.inf), thread,
            caller=caller, at_once=at_once,
        )  # fmt: skip
        request.noted().overlaps = True
        self.all[call] = None
        self._count(call, 1)
        self._require_depth()
        return call

    def _remove(self, call: AsyncCall) -> None:
        del self.all[call]
        self._count(call, -1)
        self._require_depth()
        self._on_change()

    def _report_change(self) -> None:
        self._on_change()
        self._send_status()

    def _count(self, call: AsyncCall, added: int) -> None:
        share = added * -(-WHOLE // call.at_once)
        if not call.waits_for_reader:
            self._shares[call.depth] += share
        if call.thread and not call.waiting_threads:
            self._shares[EVERY_DEPTH] += share

    def _require_depth(self) -> None:
        full = [depth + 1 for depth, shares in self._shares.items() if shares >= WHOLE]
        self._load.require_depth(self, max(full, default=0))

    def _set_caller_in(self, context: contextvars.Context) -> nesting.Caller:
        """Give a context the caller for a task of the present function, and return that caller."""
        caller = _copy_of_caller(lend_capacity=self._refuse_blocking, is_async=True)
        context.run(nesting.caller.set, caller)
        return caller

    def _refuse_blocking(self) -> AbstractContextManager[None]:
        if self._loop.is_this_thread:
            raise RaySchedError(
                "an async function must not block while it waits for another call: use await, async for or "
                "aenqueue, or wait in asyncio.to_thread"
            )
        caller = nesting.current()
        return nullcontext() if caller is None else caller.counting_wait()

    def _end(self, call: AsyncCall, result: Any) -> None:
        if call not in self.all:  # it was abandoned
            return
        try:
            if call.has_outcome:
                call.end_calls()
            else:
                call.has_outcome = True
                self._answer(call, result)
        finally:
            self.ended_at = now = time.monotonic()
            if type(result) is Failed:
                result.release()
                self._load.failed(call.requests[0].number, now)
            else:
                self._load.ran(call.function, max((now - call.began) / call.at_once, SHORTEST_RUN_S), now)
            self._remove(call)

    def _answer(self, call: AsyncCall, result: Any) -> None:
        run_s = time.monotonic() - call.began
        self._endings.end(call.requests[0], result, run_s, run_s)

    # --- in the loop's thread ---

    def _on_started(self) -> None:
        with self._lock:
            self.starting -= 1
            if not self.starting:  # one report serves all tasks that start together
                self._report_change()

    async def _run_task(self, call: AsyncCall, work: Coroutine[Any, Any, Any]) -> None:
        """Pickle the result in the task's last step. After that, another task may change its objects."""
        result = await work
        call.has_returned = True
        with self._lock:
            self._end(call, result)

    def _on_task_done(self, call: AsyncCall, task: asyncio.Task[Any]) -> None:
        """End a task that was cancelled or has raised an error, and report the end of any task."""
        result = _result_of(call, task.result)
        with self._lock:
            self._end(call, result)
            if not self.all:
                self._send_status()
            elif not self._is_status_planned:
                self._is_status_planned = True
                task.get_loop().call_soon(self._send_planned_status)

    def _send_planned_status(self) -> None:
        """Report all tasks that have ended together. If a task blocks the loop first, the I/O thread does."""
        with self._lock:
            self._is_status_planned = False
            self._send_status()

    # --- in the thread of a call ---

    def _run_in_thread(self, call: AsyncCall, work: Callable[[], Any], thread: CallThread) -> None:
        self._settings.enter_thread()
        adopt_locals()
        nesting.caller.set(call.caller)
        with nesting.lending(call.caller):
            result = _result_of(call, work)
        with self._lock:
            if call in self.all:
                self._end(call, result)
                self._send_status()
                self.threads.release(thread)
            else:  # `Abandoned` may have left its thread-local objects in any state
                self.threads.discard(thread)

    @contextmanager
    def _waiting(self, call: AsyncCall, for_reader: bool = False) -> Iterator[None]:
        self._count_wait(call, 1, for_reader=for_reader)
        try:
            yield
        finally:
            self._count_wait(call, -1, for_reader=False)
            self._settings.enter_thread()
        if call in self._abandoned and call.thread == threading.get_ident():
            raise Abandoned

    def _count_wait(self, call: AsyncCall, added: int, *, for_reader: bool) -> None:
        with self._lock:
            if call not in self.all:
                return
            before = self._load.required_depth
            self._count(call, -1)
            call.waiting_threads += added
            call.waits_for_reader = for_reader
            self._count(call, 1)
            self._require_depth()
            if self._load.required_depth != before:
                self._report_change()


def _copy_of_caller(**changes: Any) -> nesting.Caller:
    """Return a copy of the present caller. The run thread uses the original for its next call."""
    return replace(nesting.current() or nesting.Caller(0, nullcontext), **changes)


def _cancel(call: AsyncCall) -> None:
    """Cancel a task. Before its first step, close the function's coroutine, or Python warns about it."""
    if (task := call.task) is None:
        return
    wrapper = cast(Coroutine[Any, Any, Any], task.get_coro())
    if not task.done() and inspect.getcoroutinestate(wrapper) == inspect.CORO_CREATED:
        _close_arguments(wrapper)
    task.cancel()


def _close_arguments(wrapper: Coroutine[Any, Any, Any]) -> None:
    for unstarted in filter(inspect.iscoroutine, inspect.getcoroutinelocals(wrapper).values()):
        _close_arguments(unstarted)
        unstarted.close()


async def _with_locals(work: Coroutine[Any, Any, Any]) -> Any:
    """Return the result, or a `Failed`. On Python 3.12, a task and its error would keep each other alive."""
    adopt_locals()
    try:
        return await work
    except Exception as error:
        return Failed(error)


def _result_of(call: AsyncCall, work: Callable[[], Any]) -> Any:
    try:
        return work()
    except BaseException as error:
        return Failed(error)
    finally:
        call.has_returned = True
