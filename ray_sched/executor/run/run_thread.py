"""The run thread of an executor: it receives messages, runs functions, and sends their results.

One thread does all this, because handing a call over to another thread takes longer than most functions.
While a function runs, the I/O thread receives instead. While a function waits for another call, a further
thread does the same work as this one (see `running`).
"""

from __future__ import annotations

import logging
import math
import signal
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import program_of
from ray_sched.core.executing.events import (
    AnswerPin,
    CallArrived,
    CallRequest,
    CountDropped,
    DepartArrived,
    DropDuplicate,
    Effect,
    Event,
    Fail,
    Finished,
    Leave,
    Loaded,
    LoadFunction,
    ReportPins,
    Run,
    Tick,
    TriggerArrived,
    Work,
)
from ray_sched.core.executing.run_log import NOT_STARTED, RETURNED
from ray_sched.core.stats.history import serving
from ray_sched.errors import FunctionNotFoundError, RaySchedError
from ray_sched.executor.parts import Components, FunctionsChanged
from ray_sched.executor.run import saved_runs
from ray_sched.executor.run.running import RunningFunction, RunningFunctions
from ray_sched.executor.run.short_calls import ShortCalls
from ray_sched.executor.state.dependencies import Dependencies
from ray_sched.observe.logs import fields
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import kind_of
from ray_sched.serialization.values import failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

logger = logging.getLogger(__name__)

MAX_QUEUED: Final = 10_000
"""If more calls are queued, further ones stay in their sockets. If twice as many events are queued,
everything except user messages does."""
TICK_S: Final = 1.0
"""Period of the checks for triggers that did not come in time. No wait for messages is longer."""
LONG_S: Final = 0.001
"""A function that took this long is a long one. After it, the load is reported before the result is sent, so
that the next call arrives earlier."""
STORE_S: Final = 0.1
"""After a long function, the next one waits up to this time until the result is stored."""


class RunThread:
    """`run` is the thread's main function. `on_departed` is called when a departing executor has finished."""

    def __init__(self, parts: Components, on_departed: Callable[[], None]) -> None:
        self.running = RunningFunctions(
            parts.lock, parts.load, self._report, parts.receiver.wake, self._work_while, parts.programs
        )
        self.counts = {"calls": 0, "dag_runs": 0, "dropped": 0, "expired": 0, "recovered": 0}
        self.last_work = time.monotonic()
        self.busy_since: float | None = time.monotonic()
        """Since when no thread has received messages; None if one does."""
        self.accepts_calls = True
        """False if calls stay in their sockets because too many are queued."""
        self.is_abandoned = False
        """Whether the executor was stopped while a function runs."""
        self.loading: internal.PinFunction | None = None
        """The pin whose function is being loaded."""
        self._parts = parts
        self._on_departed = on_departed
        self._short_calls = ShortCalls(parts, self.running, self.counts)
        # These are used for each call.
        self._events = parts.arrivals.events
        self._load = parts.load
        self._queue = parts.queue
        self._receiver = parts.receiver
        self._reports = parts.reports
        self._reports.open_runs = self._open_runs
        parts.async_calls.is_busy = lambda: self.running.is_busy
        self._history = parts.history
        self._receiving = 0
        """Threads that receive messages."""
        self._next_tick = time.monotonic() + TICK_S
        self._has_left = False
        self._took_long = False
        """Whether the last function took long."""

    def run(self) -> None:
        """Work until the executor is stopped."""
        parts = self._parts
        # Ray blocks it in this thread, and processes that functions start inherit that.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
        try:
            with parts.lock:
                self._answer_previous_calls()
                self._work_while(lambda: True)
        finally:
            if not self.is_abandoned:
                parts.answers.send_held()
                for entry, destination in parts.journal.all().items():
                    parts.answers.executor_died(destination, entry)
                parts.answers.finish_writes(parts.config.kvs.timeout_s)
                parts.close()
            parts.close_sockets()

    def _answer_previous_calls(self) -> None:
        """Send an error for each call that the previous process did not finish."""
        if self._parts.journal.was_there:
            self._reports.ended(self._parts.received.previous)
        runs, saved = self._parts.runner.runs, saved_runs.take(self._parts.runs_path)
        runs.restore(saved)
        not_begun, died = self._parts.journal.not_begun(), self._parts.previous_end
        done = self._parts.held.previous
        for id, (caller, value) in done.items():
            self._parts.answers.result(
                Destination(id, "", id, False, "", False, caller), value, Dependencies(), 0
            )
        for entry, destination in self._parts.previous_calls.items():
            if destination.call_id in done:
                self._parts.journal.remove(entry)
                continue
            self.counts["recovered"] += 1
            reason, cause, stack = (
                (NOT_STARTED, cb.RemoteError.NOT_STARTED, "") if entry in not_begun else died
            )
            self._parts.answers.executor_died(destination, entry, reason, cause, stack)
            if not saved:  # else that process has answered them, and this is in case the answers got lost
                error = RETURNED if entry in not_begun else reason
                runs.add(destination.call_id, "", "", time.time(), 0.0, (error, stack))
                if entry not in not_begun:
                    self._load.died.append(destination.call_id)
        self._reports.status()

    def _work_while(self, condition: Callable[[], bool]) -> None:
        """Receive messages and run functions. The caller holds the lock."""
        while condition() and not self._parts.stopping.is_set():
            try:
                self._parts.answers.send_held()
                if not self._events:
                    due_at = self._load.due_at
                    self._receive(self._next_tick if due_at is None else min(due_at, self._next_tick))
                self.handle_events()
                now = time.monotonic()
                if now >= self._next_tick:
                    self._next_tick = now + TICK_S
                    self._handle(Tick())
                    self._parts.answers.retry()
                while (work := self._next_work()) is not None:
                    if isinstance(work, Leave) and self._has_new_events():
                        continue
                    self._do(work)
                    self._has_left = isinstance(work, Leave)
                    self.handle_events()
                self._report_if_due()
            except Exception:
                if not self._parts.stopping.is_set():
                    logger.exception(
                        "The run thread of executor %s goes on after an error", self._parts.place
                    )

    # --- messages and events ---

    def wanted(self) -> dict[str, bool]:
        """Return which messages may be received."""
        queued = len(self._events)
        self.accepts_calls = queued + self._queue.queued <= MAX_QUEUED
        return {"calls": self.accepts_calls, "control": queued <= 2 * MAX_QUEUED}

    def _receive(self, until: float) -> None:
        """Wait for messages, until this time at the latest."""
        timeout_s = max(0.0, until - time.monotonic())
        self._receiving += 1
        self.busy_since = None
        try:
            with self._parts.unlocked:
                if self._receiver.closed:
                    self._parts.stopping.wait(timeout_s)
                else:
                    self._receiver.receive(timeout_s, **self.wanted(), pending=self._events)
        except Exception:
            # For example, the disk is full, and a call cannot be added to the journal. Other work goes on.
            if not self._parts.stopping.is_set():
                logger.exception("Executor %s goes on receiving after an error", self._parts.place)
        finally:
            self._receiving -= 1
            if not self._receiving:
                self.busy_since = time.monotonic()

    def _has_new_events(self) -> bool:
        """Receive messages without waiting, and return whether there were any."""
        self._receive(0.0)
        if not self._events:
            return False
        self.handle_events()
        return True

    def handle_events(self) -> None:
        """Handle the events that have arrived. The caller holds the lock."""
        if not self._events:
            return
        if self._load.waits or self._load.async_depth:  # fewer calls may be able to run than were reported
            self._load.due_at = time.monotonic()
        for _ in range(MAX_QUEUED):
            event = self._events.popleft()
            if type(event) is CallArrived and (to := event.answer_to) is not None:  # by far the most
                name = event.call.name
                self._history.note(time.monotonic(), (to.call_id, to.key, name), "call of {} came", name)
                self._queue.add_call(CallRequest(event.call, event.entry, to))
            elif isinstance(event, FunctionsChanged):
                self._reload(event.names)
            else:
                self._history.arrived(event)
                if isinstance(event, DepartArrived) and event.is_message:
                    self._reports.was_told_to_depart = True
                try:
                    self._handle(event)
                finally:
                    if isinstance(event, TriggerArrived):
                        self._parts.arrivals.triggers.popleft()
            if not self._events:
                return

    def return_calls(self, *, is_ending: bool = False) -> None:
        """Ask callers to send the calls again that wait behind the running function. They may run elsewhere.

        The caller holds the lock. With `is_ending`, the process is about to end: then the journal entries
        stay open, so that the next process answers if this answer gets lost.
        """
        self.handle_events()
        self._parts.answers.send_held()
        answer = failure(NOT_STARTED, cause=cb.RemoteError.NOT_STARTED)
        for request in self._queue.take_not_started(is_ending=is_ending):
            self._history.request(request, "{} goes back to its caller")
            entry = 0 if is_ending else request.entry
            self._parts.answers.error(request.answer_to, answer, entry, request.is_temporary)
            self._parts.runner.log_run(request, 0.0, (RETURNED, ""))

    def _handle(self, event: Event) -> None:
        for effect in self._queue.handle(event, time.monotonic()):
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case AnswerPin(pin, success, error):
                self._history.pin(effect)
                with serving(pin.request):
                    answer = "accepted" if success else "refused"
                    logger.debug(
                        "a pin is %s",
                        answer,
                        extra={**fields(function=pin.name), "cause": (answer, pin.name)},
                    )
                self._reports.answer_pin(pin, success, error)
            case ReportPins():
                pinned = self._queue.functions
                for name in set(self._reports.functions) - set(pinned):
                    self._parts.functions.unpin(name)
                self._reports.functions = pinned
                self._reports.running = not self._queue.departing
                self._reports.status()
            case Fail():
                self.counts["expired"] += 1
                self._history.expired(effect)
                logger.warning("a call expired", extra=fields(id=effect.schedule.id, reason=effect.reason))
                self._parts.answers.expired(effect)
            case DropDuplicate(entry):
                self._parts.journal.remove(entry)
            case CountDropped():
                self.counts["dropped"] += 1

    # --- reports ---

    def _report(self) -> None:
        self.handle_events()
        self._reports.status()

    def _report_if_due(self) -> None:
        due_at = self._load.due_at
        if due_at is not None and time.monotonic() >= due_at:
            self._reports.status()

    def _open_runs(self) -> int:
        """Return how many calls run or can run now. Calls that wait, and those that wait for them, do not
        count."""
        queued = self._queue.queued_from(self.running.least_depth) + self._parts.async_calls.starting
        return max(0, len(self._events) + queued + len(self.running.all) - len(self._load.waits))

    # --- work ---

    def _next_work(self) -> Work | None:
        if self._has_left or self._parts.stopping.is_set() or self.running.is_busy:
            return None
        if self._queue.queued and not self._took_long and not self.running.all:
            self._run_short_calls()
            if self.running.is_busy:  # another thread has taken over while one of them waited
                return None
        work = self._queue.next_work(self.running.least_depth)
        return None if isinstance(work, Leave) and (self.running.all or self._parts.async_calls.all) else work

    def _run_short_calls(self) -> None:
        self._reports.utilization.begin(time.monotonic())
        has_run = False
        while self._short_calls.run_next() and not self._parts.stopping.is_set():
            has_run = True
            self._report_if_due()
        self.last_work = time.monotonic()
        if not self.running.all:
            self._reports.utilization.end(self.last_work)
            if has_run:
                self._receiver.take_messages()
                self._parts.inbox.clear()

    def _do(self, work: Work) -> None:
        if self._parts.held.by_caller and not (
            type(work) is Run and self._load.usual_s(work.function) < LONG_S and not self._took_long
        ):
            self._parts.answers.send_held()
        if not self.running.all:
            self._reports.utilization.begin(time.monotonic())
        try:
            match work:
                case Run():
                    self._run(work)
                case LoadFunction():
                    self._load_function(work)
                case Leave():
                    self._leave()
        finally:
            self.last_work = time.monotonic()
            if not self.running.all:
                self._reports.utilization.end(self.last_work)

    def _run(self, run: Run) -> None:
        if self._took_long:
            # This function may end the process, and then the last result would be lost.
            self._parts.answers.await_writes(STORE_S)
        ended = (True,) * len(run.requests)
        for request in run.requests:
            self._parts.journal.begin(request.entry)
        function = self.running.begin(run)
        program = program_of(run.requests[0].answer_to.call_id)
        make_room = partial(self.running.waiting, function)
        caller = nesting.Caller(function.depth, make_room, program, self._parts.library, run.requests[0])
        try:
            on_ran, on_next = partial(self._on_ran, run, function), partial(self._on_next, function)
            ended = nesting.run(caller, partial(self._parts.runner.run, run, on_ran, on_next))
        finally:
            if function in self.running.all:
                self._end(run, function)
            try:
                if (
                    not self.running.all
                ):  # user messages are only for the functions that ran when they arrived
                    self._receiver.take_messages()
                    self._parts.inbox.clear()
            finally:
                self._handle(Finished(run, ended))
        self.handle_events()  # there may be a trigger for the next function of this call
        first = run.requests[0]
        if not function.returned:  # the calls wait for keys, or go on in the event loop
            pass
        elif isinstance(first, CallRequest):
            self.counts["calls"] += 1
        else:
            self.counts["dag_runs"] += len(run.requests)
        if not (first.has_next and self._queue.queued):  # else the next function probably runs here now
            self._report_if_due()

    def _on_ran(self, run: Run, function: RunningFunction) -> None:
        """Take in that a function has returned."""
        function.returned = time.monotonic()
        self._took_long = function.returned - function.began >= LONG_S
        if self._took_long:
            self._end(run, function)
        else:
            function.ends_at = math.inf  # the time limit is not for sending the result

    def _end(self, run: Run, function: RunningFunction) -> None:
        """Count a run, and report the load if necessary."""
        now = function.returned
        self.running.end(function)
        if now:
            self._load.ran(function.function, now - function.began, now)
        else:  # it did not run, and others can
            self._load.due_at = time.monotonic()
        first = run.requests[0]
        if isinstance(first, CallRequest) and not first.call.number:
            self._reports.status()  # original schedulers expect a status after each call
        elif not first.has_next:
            self._report_if_due()

    def _on_next(self, function: RunningFunction, name: str) -> None:
        """The next function of a whole chain begins."""
        now = time.monotonic()
        self._load.ran(function.function, now - function.began, now)
        function.function, function.began = name, now
        self.counts["dag_runs"] += 1

    def load_pins(self) -> None:
        """Load pinned functions while another function runs: who creates a DAG waits for them."""
        with self._parts.lock:
            self.handle_events()
            while self._queue.has_pins and (load := self._queue.next_work()) is not None:
                self._do(load)

    def _load_function(self, load: LoadFunction) -> None:
        error, name = cb.NO_CLOUDBURST_ERROR, load.pin.name
        self.loading = load.pin
        try:
            self._parts.functions.pin(name, is_busy=self.running.is_busy)
        except FunctionNotFoundError:
            error = cb.FUNC_NOT_FOUND
        except RaySchedError as failure:
            logger.warning("a function cannot be pinned", extra=fields(function=name, error=kind_of(failure)))
            error = cb.EXECUTION_ERROR
        finally:
            self.loading = None
        self._handle(Loaded(load.pin, error))

    def _reload(self, names: tuple[str, ...]) -> None:
        for name in names:
            try:
                self._parts.functions.reload(name, is_busy=self.running.is_busy)
            except RaySchedError as error:
                logger.warning(
                    "a function stays as it was", extra=fields(function=name, error=kind_of(error))
                )

    def _leave(self) -> None:
        self._parts.answers.finish_writes(self._parts.config.kvs.timeout_s)
        self._reports.status()
        self._reports.departed()
        self._on_departed()
