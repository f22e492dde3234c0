"""Runs the calls of async functions side by side, as tasks of one event loop.

1. A call counts as the executor's load until it waits for the first time.
2. With `executor.max_async_calls` calls of one depth, only deeper calls have room (see `runtime/nesting.py`).
3. A call is stopped by cancelling its task. A task that goes on is abandoned: see `time_limits.py`.
4. If a stopped call has blocked the loop, the other calls get their lost time back.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from ray_sched.core.runs.load import ExecutorLoad
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.executor.run.event_loop import EventLoop
from ray_sched.executor.run.invocation import Failed, StoppedError
from ray_sched.runtime import nesting

STOP_S: Final = 5.0
"""Time that a cancelled task has to end."""
BLOCKED_S: Final = 1.0
"""A step of a task that takes this long blocks the event loop."""
SHORTEST_RUN_S: Final = 0.0002
"""What it takes to start and end a task."""


@dataclass(eq=False)
class AsyncCall:
    request: RunRequest
    began: float
    caller: nesting.Caller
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


class AsyncCalls:
    """Only the thread that holds `lock` may call its methods, unless they say otherwise.

    `on_change` is called with the lock when the load has changed.
    """

    def __init__(
        self,
        lock: threading.Lock,
        load: ExecutorLoad,
        loop: EventLoop,
        limit: int,
        on_change: Callable[[], None],
    ) -> None:
        self.all: dict[AsyncCall, None] = {}
        self.starting = 0
        """The calls that have not waited yet."""
        self.ended_at = 0.0
        self.awaited: dict[int, nesting.Caller] = {}
        """The callers of the tasks of `wait_for`, by the threads that wait."""
        self._lock = lock
        self._load = load
        self._loop = loop
        self._limit = limit
        self._on_change = on_change
        self._by_depth: Counter[int] = Counter()
        self._abandoned: list[AsyncCall] = []
        self._extended_at = 0.0
        """Up to this time, `AsyncCall.lost_s` is counted."""

    @property
    def are_running(self) -> bool:
        """Whether the loop works for a call. Any thread may read it."""
        return bool(self.all or self.awaited)

    def start(
        self, request: RunRequest, work: Coroutine[Any, Any, Any], finish: Callable[[Any], None]
    ) -> None:
        """Start a task. `finish` gets its result, or a `Failed`, with the lock."""
        loop = self._loop.started()
        caller, context = self._context()
        call = AsyncCall(request, time.monotonic(), caller, finish)
        self.all[call] = None
        self.starting += 1
        self._count(call, 1)

        def begin() -> None:
            call.task = loop.create_task(work)
            call.task.add_done_callback(lambda task: self._on_done(call, task))
            loop.call_soon(self._on_started)

        loop.call_soon_threadsafe(begin, context=context)

    def wait_for(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine for a function that cannot go on without its result. The caller has no lock."""
        with self._lock:
            loop = self._loop.started()
            self.awaited[threading.get_ident()], context = self._context()
        with nesting.waiting():
            try:
                done: concurrent.futures.Future[Any]
                done = context.run(asyncio.run_coroutine_threadsafe, work, loop)
                return done.result()
            finally:
                del self.awaited[threading.get_ident()]

    def stop(self, call: AsyncCall, error: StoppedError) -> None:
        """Answer a call with an error, and cancel its task."""
        finish, call.finish = call.finish, None
        if finish is not None:
            call.stopped_at = time.monotonic()
            self._loop.started().call_soon_threadsafe(lambda: call.task and call.task.cancel())
            if call.request.header.is_ruled:
                call.answer = partial(finish, Failed(error))
            else:
                finish(Failed(error))

    def extend_blocked_deadlines(self, now: float) -> list[AsyncCall]:
        """Return the calls that are not overdue now, because another one blocks the loop. Needs no lock.

        They get that time back if the other call is stopped. They wait for that up to their own limit again.
        """
        step = self._loop.step
        calls = [*self.all.copy(), *self._abandoned]
        blocker = next((call for call in calls if step is not None and call.caller is step.caller), None)
        if step is None or blocker is None:
            return []
        others = [call for call in calls if call is not blocker and step.began < call.ends_at]
        if blocker.finish is None or now >= blocker.ends_at:
            for call in others:
                call.lost_s += max(0.0, now - max(step.began, call.began, self._extended_at))
            self._extended_at = now
            return others
        return [call for call in others if blocker.ends_at <= call.ends_at + call.request.header.time_limit_s]

    def extend_stop_deadline(self, call: AsyncCall, now: float) -> None:
        """Restart the grace period of a stopped call while another call blocks the loop."""
        step = self._loop.step
        is_blocked = step is not None and step.caller is not call.caller and now - step.began >= BLOCKED_S
        if call.finish is None and is_blocked:
            call.stopped_at = now

    def is_stuck(self, call: AsyncCall, now: float) -> bool:
        """Return whether a stopped call still runs after its grace period."""
        return call in self.all and now - call.stopped_at > STOP_S

    def abandon(self, call: AsyncCall) -> None:
        """Remove a call whose task goes on. Its `answer` is left to the caller."""
        self._abandoned.append(call)
        self._remove(call)

    def close(self) -> None:
        """Send no further results."""
        for call in self.all.copy():
            call.finish = call.answer = None
        self._loop.close()

    def _remove(self, call: AsyncCall) -> None:
        del self.all[call]
        self._count(call, -1)
        self._on_change()

    def _count(self, call: AsyncCall, added: int) -> None:
        self._by_depth[call.request.header.depth] += added
        full = [depth + 1 for depth, number in self._by_depth.items() if number >= self._limit]
        self._load.require_depth(self, max(full, default=0))

    def _context(self) -> tuple[nesting.Caller, contextvars.Context]:
        """Return the caller and the context for a task of the present function."""
        function = nesting.current() or nesting.Caller(0, nullcontext)
        caller = replace(function, make_room=self._refuse_blocking, is_async=True)
        context = contextvars.copy_context()
        context.run(nesting.caller.set, caller)
        return caller, context

    def _refuse_blocking(self) -> AbstractContextManager[None]:
        if self._loop.is_this_thread:
            raise RaySchedError(
                "an async function must not block while it waits for another call: use await or async for, "
                "or wait in asyncio.to_thread"
            )
        return nullcontext()

    # --- in the loop's thread ---

    def _on_started(self) -> None:
        with self._lock:
            self.starting -= 1
            self._on_change()

    def _on_done(self, call: AsyncCall, task: asyncio.Task[Any]) -> None:
        try:
            result = task.result()
        except BaseException as error:
            result = Failed(error)
        with self._lock:
            if call not in self.all:  # it was abandoned
                return
            finish, call.finish = call.finish, None
            try:
                if finish is not None:
                    finish(result)
                elif call.answer is not None:
                    call.answer()
            finally:
                self.ended_at = now = time.monotonic()
                run_s = max((now - call.began) / self._limit, SHORTEST_RUN_S)
                self._load.ran(call.request.function, run_s, now)
                self._remove(call)
