"""The run thread of an executor: it receives messages, runs functions, and reports their outcomes.

One thread does all this, because handing a call over to another thread takes longer than most functions.
While a function runs, the I/O thread receives instead. While a function waits for another call, a further
thread does the same work as this one. It runs only calls that are deeper than all calls that wait here. So
the deepest call never waits for a shallower one (see `runtime/nesting.py`).
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final, TypeVar

from ray_sched.basics.sleeping import sleep
from ray_sched.core.runs.events import (
    MOVED_PIN,
    AnswerPin,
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
    Work,
)
from ray_sched.core.runs.outcomes import IngressSession
from ray_sched.core.runs.requests import RunRequest, names_of
from ray_sched.core.runs.sharing import SchedulerTurns
from ray_sched.core.stats.history import serving
from ray_sched.errors import FunctionNotFoundError, RaySchedError
from ray_sched.executor.base import FunctionsChanged, FunctionsUnchecked, FunctionsUnused
from ray_sched.executor.code.loaded_functions import LoadError
from ray_sched.executor.code.mirror import CannotShareError, Obstacle
from ray_sched.executor.code.nameless_release import LoadedNamelessRelease
from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.parts import DIED, Components
from ray_sched.executor.pool.own_functions import OtherProgramError
from ray_sched.executor.pool.turn import TurnLock
from ray_sched.executor.process import call_changes, leftovers
from ray_sched.executor.run.block_runner import BlockRunner
from ray_sched.executor.run.call_stack import Abandoned, RunningFunction
from ray_sched.executor.run.function_runner import FunctionRunner
from ray_sched.executor.run.occupancy import is_bound
from ray_sched.observe.logs import fields
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import kind_of
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal

logger = logging.getLogger(__name__)

T = TypeVar("T")

MAX_QUEUED: Final = 10_000
"""If more calls are queued, further calls stay in their sockets.

If twice as many events are queued, all messages except user messages stay there.
"""
ALL_MESSAGES: Final = {"calls": True, "control": True}
TICK_S: Final = 1.0
"""Period of the checks for triggers that did not come in time. No wait for messages is longer."""
SHORT_S: Final = 0.001
"""If runs usually take less time, their outcomes wait for the next ones, to share a status."""
STORE_S: Final = 0.1
"""A long function waits up to this time until earlier results of Cloudburst's protocol are stored."""
RECEIPT_S: Final = 5.0
"""Time that a leaving executor waits until its outcomes are confirmed. An Ingress may be restarting."""
POLL_S: Final = 0.001
BEHIND_S: Final = 0.01


class RunThread:
    """The run thread, with the main function `run`.

    `on_departed` is called when a departing executor has finished.
    """

    def __init__(self, parts: Components, on_departed: Callable[[], None]) -> None:
        self.running = parts.stack
        self.counts = {"dropped": 0, "expired": 0, "recovered": parts.recovered}
        self.last_work = time.monotonic()
        self.busy_since: float | None = time.monotonic()
        """Since when no thread has received messages; None if one does."""
        self.is_abandoned = False
        """Whether the executor was stopped while a function runs."""
        self.loading: internal.PinFunction | None = None
        """The pin whose function is being loaded."""
        self._parts = parts
        self._on_departed = on_departed
        # These are used for each call.
        self._events = parts.events.queued
        self._load = parts.load
        self._queue = parts.queue
        self._ready = parts.queue.ready
        self._receiver = parts.receiver
        self._reports = parts.reports
        self._outcomes = parts.reports.outcomes
        self._reports.open_runs = self._open_runs
        if parts.config.shares_executors:
            store = internal.StoreName(address=parts.config.kvs_host)
            self._reports.sharing = SchedulerTurns(store, self._foreign_runs)
        self._runner = FunctionRunner(parts, self.return_calls)
        parts.library.completed = self._runner.completed
        parts.library.await_setup = self._runner.await_setup
        self._blocks = BlockRunner(parts, self._runner)
        self._turn = None if parts.actor is None else parts.actor.turn
        self._history = parts.history
        self._release = parts.release if isinstance(parts.release, LoadedRelease) else None
        """The release of an app."""
        self._receiving = 0
        """How many threads receive messages."""
        self._next_tick = time.monotonic() + TICK_S
        self._has_left = False
        self._released_at = time.monotonic()
        """When free memory was last returned to the kernel."""

    def run(self) -> None:
        """Work until the executor is stopped."""
        parts = self._parts
        parts.settings.prepare_thread()
        try:
            with parts.lock:
                self._answer_previous_calls()
                if parts.release is not None:
                    self._load_release(parts.release)
                self._work_while(lambda: True)
        finally:
            if not self.is_abandoned:
                self._receiver.finish()  # the I/O thread must not take a call after the last answers
                parts.reports.end_all(DIED)
                parts.cloudburst_answers.executor_died(parts.unfinished.all(), DIED)
                parts.cloudburst_answers.finish_writes(parts.config.kvs.timeout_s)
                parts.close()
            parts.close_sockets()

    def _answer_previous_calls(self) -> None:
        """Report what became of the calls of the previous process."""
        parts = self._parts
        parts.cloudburst_answers.executor_died(parts.previous_calls, parts.previous_end)
        self._reports.status()

    def _load_release(self, release: LoadedRelease | LoadedNamelessRelease) -> None:
        parts = self._parts
        assert parts.programs is not None
        if isinstance(release, LoadedNamelessRelease):
            parts.programs.warns_of_unsent = True
            is_ready = self._as_setup(release.kind, partial(release.load, parts.functions, parts.unlocked))
        else:
            parts.prints.keep_level()
            parts.programs.enter(None)  # otherwise the first call would undo the settings of the imports
            load = partial(release.load, parts.kvs, parts.settings, parts.unlocked)
            is_ready = self._as_setup(release.kind, load)
            parts.functions.deploy(release.functions)
            self._runner.deployed_threads = release.threads
        if is_ready:
            self._reports.running = not self._queue.departing
            self._reports.status()
        self.last_work = time.monotonic()

    def _as_setup(self, kind: str, load: Callable[[], T]) -> T:
        """Load a release in this thread, because a `setup` may open connections that belong to it."""
        setup = self.running.begin_setup(kind)
        caller = nesting.Caller(setup.depth, partial(self._waiting, setup), library=self._parts.library)
        self._parts.undo_changes(setup)
        try:
            with nesting.setting_up():
                return nesting.run(caller, load)
        finally:
            self.running.end(setup)
            self._parts.share_thread_settings()

    def _count_calls(self, release: LoadedRelease, run: Run) -> bool:
        """Count the calls of an app's executor. If it needs recycling, let it leave and return True."""
        if not release.needs_recycling:
            release.count(len(run.requests))
            if release.needs_recycling:
                self._handle(DepartArrived())
        return release.needs_recycling

    def _work_while(self, condition: Callable[[], bool]) -> None:
        """Receive messages and run functions. The caller holds the lock."""
        turn = self._turn
        while condition() and not self._parts.stopping.is_set():
            try:
                if not self._events:
                    if self._outcomes.has_news:
                        self._reports.status()
                    if turn is not None and turn.is_held and not (self.running.all and self.running.is_busy):
                        turn.release()
                    due_at = self._load.due_at
                    self._receive(self._next_tick if due_at is None else min(due_at, self._next_tick))
                if self._events:
                    self.handle_events()
                if time.monotonic() >= self._next_tick:
                    self._tick(time.monotonic())
                while (work := self._next_work()) is not None:
                    self._do(work)
                    if self._events:
                        self.handle_events()
                self._report_if_due()
            except Exception:
                if not self._parts.stopping.is_set():
                    logger.exception(
                        "The run thread of executor %s continues after an error", self._parts.place
                    )

    def _tick(self, now: float) -> None:
        parts, release = self._parts, self._parts.release
        self._next_tick = now + TICK_S
        self._handle(Tick())
        parts.cloudburst_answers.retry()
        if parts.occupancy.update(now):
            self._reports.status()
        if parts.programs is not None:
            self._remove_leftovers(now)
        may_load = not self.running.all and not parts.occupancy.restart_reason
        if may_load and isinstance(release, LoadedNamelessRelease) and release.is_behind:
            self._as_setup(release.kind, partial(release.update, parts.functions, parts.unlocked))

    def _remove_leftovers(self, now: float) -> None:
        parts = self._parts
        if not parts.occupancy.has_calls:
            leftovers.reap_children()
        last_work = max(self.last_work, parts.async_calls.ended_at)
        if self._released_at < last_work + leftovers.IDLE_S <= now:
            self._released_at = now
            leftovers.release_memory()

    # --- messages and events ---

    def wanted(self) -> dict[str, bool]:
        """Return which messages may be received."""
        queued, front = len(self._events), self._parts.front
        has_capacity = queued + len(self._ready) <= MAX_QUEUED and not (front is not None and front.is_behind)
        return {"calls": has_capacity, "control": queued <= 2 * MAX_QUEUED}

    def _receive(self, until: float) -> None:
        """Wait for messages, until this time at the latest."""
        timeout_s = max(0.0, until - time.monotonic())
        self._receiving += 1
        self.busy_since = None
        wanted = self.wanted() if self._ready or self._events or self._parts.front else ALL_MESSAGES
        if not wanted["calls"]:  # no message says that a process has caught up
            timeout_s = min(timeout_s, BEHIND_S)
        try:
            with self._parts.unlocked:
                if self._receiver.closed:
                    self._parts.stopping.wait(timeout_s)
                else:
                    self._receiver.receive(timeout_s, pending=self._events, **wanted)
        except Exception:
            # For example, the disk is full, and a call cannot be added to the journal. Other work goes on.
            if not self._parts.stopping.is_set():
                logger.exception("Executor %s continues receiving after an error", self._parts.place)
        finally:
            self._receiving -= 1
            if not self._receiving:
                self.busy_since = time.monotonic()

    def handle_events(self) -> None:
        """Handle the events that have arrived. The caller holds the lock."""
        events = self._events
        if events and (self._load.waits or self._load.required_depth):
            self._load.due_at = time.monotonic()  # fewer calls may be able to run than were reported
        most = MAX_QUEUED
        while events and (most := most - 1) >= 0:
            event = events.popleft()
            if isinstance(event, RunRequest):  # by far the most
                self._ready.append(event)
            elif isinstance(event, FunctionsChanged):
                self._reload(event.names)
            elif isinstance(event, FunctionsUnused):
                self._parts.functions.remove(event.names)
            elif isinstance(event, FunctionsUnchecked):
                self._parts.functions.check_at_next_call(event.names)
            else:
                self._history.arrived(event)
                if isinstance(event, DepartArrived) and event.is_message:
                    self._reports.was_told_to_depart = True
                if isinstance(event, DepartArrived) and self._parts.front is not None:
                    self._parts.front.depart(event.is_last)
                self._handle(event)

    def return_calls(self) -> bool:
        """Return the queued calls to the Ingress with the next status, so that they can run elsewhere.

        The caller holds the lock. Returns whether there were any.
        """
        self.handle_events()
        requests = self._queue.take_not_started()
        for request in requests:
            self._history.request(request, "{} is returned to the scheduler")
        self._reports.give_back(requests)
        return bool(requests)

    def _handle(self, event: Event) -> None:
        for effect in self._queue.handle(event, time.monotonic()):
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case AnswerPin(pin, success, error, reason):
                with serving(pin.request):
                    answer = "accepted" if success else "refused"
                    self._history.note(time.monotonic(), (pin.name,), "pin of {} {}", pin.name, answer)
                    logger.debug(
                        "a pin is %s",
                        answer,
                        extra={**fields(function=pin.name), "cause": (answer, pin.name)},
                    )
                self._reports.answer_pin(pin, success, error, reason)
            case ReportPins():
                pinned = self._queue.functions
                for name in set(self._reports.functions) - set(pinned):
                    (self._parts.front.pins if self._parts.front else self._parts.functions).unpin(name)
                self._reports.functions = pinned
                self._reports.running = not self._queue.departing
                self._reports.is_departing = self._queue.departing
                self._reports.status()
            case Fail():
                self.counts["expired"] += 1
                self._history.note(time.monotonic(), names_of(effect.schedule), "expired: {}", effect.reason)
                logger.warning("a call expired", extra=fields(id=effect.schedule.id, reason=effect.reason))
                self._parts.cloudburst_answers.expired(effect)
            case DropDuplicate(entry):
                self._parts.unfinished.remove(entry)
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
        """Return how many calls run or can run now, without those that wait or are queued behind them."""
        queued = self._parts.async_calls.starting
        if self._ready:
            queued += self._queue.queued_from(self._load.least_depth)
        return len(self._events) + queued + (self.running.open_runs if self.running.all else 0)

    def _foreign_runs(self, session: IngressSession) -> int:
        """Return how many of the `_open_runs` are not those of a session. Any thread may call this."""
        arrived = [event for event in self._events.copy() if isinstance(event, RunRequest)]
        ready = [each for each in self._ready.copy() if each.header.depth >= self._load.least_depth]
        functions = [function for function in self.running.all.copy() if not function.waiting_threads]
        running = [request for function in functions for request in function.requests]
        return sum(request.owner is not session for request in (*arrived, *ready, *running))

    # --- work ---

    def _next_work(self) -> Work | None:
        if not (self._ready or self._queue.has_other_work):
            return None
        if self._has_left or self._parts.stopping.is_set() or (self.running.all and self.running.is_busy):
            return None
        if self._turn is not None and not self._turn.is_held and self._ready and not self._queue.has_pins:
            self._wait_for_turn(self._turn)
            return self._next_work()  # the calls may have gone back meanwhile
        work = self._queue.next_work(self._load.least_depth)
        return None if type(work) is Leave and self._has_calls() else work

    def _wait_for_turn(self, turn: TurnLock) -> None:
        with self._parts.unlocked:
            turn.take()
        if self._load.is_late and not self.running.is_busy:
            self._load.is_late = False
            self._reports.status()

    def _has_calls(self) -> bool:
        front = self._parts.front
        return self._parts.occupancy.has_calls or (front is not None and front.has_processes)

    def _do(self, work: Work) -> None:
        if not self.running.all:
            self._reports.utilization.begin(time.monotonic())
        try:
            self._parts.settings.follow_folder()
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
        """Run a request, and those with its header that follow it while nothing else is due."""
        parts, first = self._parts, run.requests[0]
        if self._release is not None and self._release.needs_recycling:
            for request in run.requests:
                self._reports.end(request, pb.Outcome(kind=pb.Outcome.RETURNED))
            return
        is_long = self._load.usual_s(first.function) >= SHORT_S
        if is_long:  # it may end the process, and then such a result would be lost
            parts.cloudburst_answers.await_writes(STORE_S)
        caller = nesting.Caller(0, contextlib.nullcontext, parts.library, report_work=self._reports.work_done)
        is_done = nesting.run(caller, partial(self._run_series, run, caller, is_long))
        if parts.occupancy.has_bound_call and parts.occupancy.update(time.monotonic()):
            is_done = False  # so that a status follows
        if self._events:
            self.handle_events()
        if parts.argument_reader.has_used:
            (self._reports.status if first.owner else self._reports.one_shot_ended)()
            parts.argument_reader.release()  # only now, because it takes time
        elif first.owner is None and not (first.header.has_next and self._ready and is_done):
            self._reports.one_shot_ended()
        elif (
            not (self._ready or parts.async_calls.starting)  # a task reports at its first wait
            or not is_done  # a call that waits frees capacity
        ):
            self._reports.status()
        else:
            self._report_if_due()
        if not self.running.all:  # user messages are only for the functions that ran when they arrived
            self._receiver.take_messages()
            parts.inbox.clear()

    def _run_series(self, run: Run, caller: nesting.Caller, is_long: bool) -> bool:
        """Run a request and those that follow it. Return False if the last one waits for something."""
        parts, running = self._parts, self.running
        while True:
            first = run.requests[0]
            for request in run.requests:
                if request.owner is not None and not self._reports.start(request):
                    request.is_cancelled = True
            function = running.begin(run)
            if call_changes.replaced or parts.settings.of_waiting:
                parts.undo_changes(function)
            if is_long and self._outcomes.has_news:
                self._reports.status()
            caller.depth, caller.lend_capacity = function.depth, partial(self._waiting, function)
            caller.requests = run.requests
            if parts.notices.read_by_setup:
                parts.notices.report_setup()
            try:
                # An abandoned function is not in `all`, but may have left its cores.
                if (
                    first.header.is_plain_item
                    and len(running.all) == 1
                    and not (parts.settings.cores or run.batched)
                    and (of_items := self._blocks.function_of(first)) is not None
                ):
                    self._blocks.run(first, of_items, function, caller, partial(self._ends_block, run))
                    return True
                ended = self._runner.run(run, function)
            except CannotShareError as error:
                self._refuse(run, error.obstacle)
                return False
            finally:
                running.end(function)
                if running.all or parts.settings.cores:
                    parts.settings.use_cores(running.cores)
            needs_recycling = self._release is not None and self._count_calls(self._release, run)
            if first.owner is None or run.batched or not ended[0]:  # the queue tracks it
                self._handle(Finished(run, ended))
                return all(ended)
            is_last = not self._ready or is_long or needs_recycling
            if is_last or self._has_other_duty() or (following := self._queue.next_alike(first)) is None:
                return True
            run = Run((following,), False)

    def _has_other_duty(self) -> object:
        """Return whether the run thread has to do something else before it starts the next queued call."""
        parts = self._parts
        has_messages = self._events or parts.inbox
        has_to_report = self._load.is_due or parts.argument_reader.has_used
        is_restricted = self.running.all or self._load.required_depth or not parts.has_turn
        return has_messages or has_to_report or is_restricted or parts.stopping.is_set()

    def _refuse(self, run: Run, obstacle: Obstacle) -> None:
        """Return a run that would disturb the calls of this process, or let it wait if it cannot move."""
        first = run.requests[0]
        if is_bound(first):
            self._parts.occupancy.hold(first, obstacle, time.monotonic())
            self._history.request(first, "{} waits for other calls of its process")
            self._queue.put_back(run.requests)
            return
        for request in run.requests:
            self._history.request(request, "{} needs another process, and is returned to the scheduler")
            self._reports.end(request, pb.Outcome(kind=pb.Outcome.RETURNED, is_refused=True))
        self.return_calls()  # the rest of a block would be refused item by item

    def _ends_block(self, run: Run) -> object:
        """Return whether something else is due before the next item of a block."""
        if self._release is not None and self._count_calls(self._release, run):
            return True
        has_other_work = self._events or self._parts.inbox or self._parts.async_calls.all
        return has_other_work or call_changes.replaced or self._load.is_due or self._parts.stopping.is_set()

    def load_pins(self) -> None:
        """Load pinned functions while another function runs, because the creation of a DAG waits for them."""
        self._parts.settings.prepare_thread()  # this is a new thread
        with self._parts.lock:
            self.handle_events()
            while self._queue.has_pins and (load := self._queue.next_work()) is not None:
                self._do(load)

    def _load_function(self, load: LoadFunction) -> None:
        error, name, reason = cb.NO_CLOUDBURST_ERROR, load.pin.name, ""
        self.loading = load.pin
        try:
            if self._parts.front is not None:
                with self._parts.unlocked:
                    error, reason = self._parts.front.pins.pin(load.pin)
            else:
                self._parts.functions.pin(name, keeps_state=load.pin.request == MOVED_PIN)
        except FunctionNotFoundError:
            error = cb.FUNC_NOT_FOUND
        except OtherProgramError:
            pass  # the actor keeps the pin, and moves it
        except RaySchedError as failure:
            logger.warning("a function cannot be pinned", extra=fields(function=name, error=kind_of(failure)))
            error, reason = cb.EXECUTION_ERROR, failure.summary if isinstance(failure, LoadError) else ""
        finally:
            self.loading = None
        self._handle(Loaded(load.pin, error, reason))

    def _reload(self, names: tuple[str, ...]) -> None:
        if self.running.of_this_thread() is not None:  # the load would count as work for its call
            self._parts.functions.check_at_next_call(names)
            return
        for name in names:
            try:
                self._parts.functions.reload(name)
            except OtherProgramError:
                pass  # the actor moves the pin
            except RaySchedError as error:
                logger.warning(
                    "a function could not be reloaded, and keeps its previous version",
                    extra=fields(function=name, error=kind_of(error)),
                )

    def _leave(self) -> None:
        """Hand over all outcomes and leave, unless a last look finds further messages."""
        self._receive(0.0)
        if self._events:
            return
        self._parts.endings.failure_log.flush()
        self._parts.cloudburst_answers.finish_writes(self._parts.config.kvs.timeout_s)
        if self._turn is not None:
            self._turn.release()
        self._reports.wants_receipt = True
        self._reports.end_all(DIED)
        until = time.monotonic() + RECEIPT_S
        while (
            self._reports.has_unconfirmed and time.monotonic() < until and not self._parts.stopping.is_set()
        ):
            self._receive(time.monotonic() + TICK_S / 10)
        with self._parts.unlocked:  # the Ingress has said with its receipt which results it still needs
            self._parts.blobs.wait_until_kept()
            self._parts.exit_hooks.run()
        self._reports.departed()
        self._on_departed()
        self._has_left = True

    # --- while a function waits for a call ---

    @contextlib.contextmanager
    def _waiting(self, function: RunningFunction, for_reader: bool = False) -> Iterator[None]:
        """Run other calls while a thread of this function waits for a call, or for its reader."""
        parts, programs = self._parts, self._parts.programs
        with parts.lock:
            for request in () if for_reader else function.requests:
                request.noted().has_waited = True
            version = function.requests[0].version if function.requests else None
            variables = None if version is None else version.variables
            needs = None if programs is None else programs.state(variables, function.depth)
            if parts.stack.begin_wait(function, needs, for_reader=for_reader):
                function.changes = parts.settings.begin_wait()
                given = function, function.waits
                threading.Thread(
                    target=self._work_during_wait, args=given, name="executor-nested", daemon=True
                ).start()
                self._report()
        try:
            yield
        finally:
            with parts.lock:
                if parts.stack.end_wait(function):
                    self._report()
                    parts.receiver.wake()  # the thread that took over
                    self._restore_variables(function)
                    self._restore_changes(function)
                    function.needs = function.needs if function.waiting_threads else None
                    parts.settings.use_cores(parts.stack.cores)
            parts.settings.enter_thread()
            if function.is_frozen and function.thread == threading.get_ident():
                nesting.freeze()
        if function.is_abandoned and function.thread == threading.get_ident():
            raise Abandoned

    def _work_during_wait(self, function: RunningFunction, wait: int) -> None:
        parts = self._parts

        def is_waiting() -> bool:
            return function.waiting_threads > 0 and function.waits == wait and function in parts.stack.all

        parts.settings.prepare_thread()
        with parts.lock:
            self._work_while(is_waiting)
        parts.receiver.wake()  # events that this thread has received may be for another one now

    def _restore_variables(self, function: RunningFunction) -> None:
        """Restore the variables that a function had before its wait, once no other call would notice."""
        parts = self._parts
        if parts.programs is None or function.needs is None:
            return
        # This is rare, so the functions do not pay for a notification at their ends.
        while not (function.is_abandoned or parts.programs.is_in(*function.needs)):
            if not parts.occupancy.has_working_call(besides=function):
                break
            with parts.unlocked:
                sleep(POLL_S)
        if not function.is_abandoned:
            parts.programs.resume(*function.needs)

    def _restore_changes(self, function: RunningFunction) -> None:
        """Restore a function's environment and working directory, once no other synchronous one executes."""
        parts, saved = self._parts, function.changes
        while saved is not None and not saved.are_present and not function.is_abandoned:
            if not parts.occupancy.has_working_function(besides=function):
                parts.undo_changes(function)
                parts.settings.redo_changes(saved)
                return
            with parts.unlocked:
                sleep(POLL_S)
