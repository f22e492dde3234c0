"""A shortcut for short calls and chains that need nothing but their arguments.

`Runner.run` also serves batches, triggers, references, traces and stored results. To find out that a call has
none of these takes it longer than most short functions run. Errors and unusual results go back to the runner.
"""

from __future__ import annotations

import math
import time
from functools import partial
from operator import attrgetter
from typing import Any, Final

from ray_sched.core.calls.programs import program_of
from ray_sched.core.executing.events import CallRequest, DagRequest, RunRequest
from ray_sched.core.executing.load import REPORT_S
from ray_sched.core.placement.references import may_refer
from ray_sched.executor.io.answers import LONG_CALL_S
from ray_sched.executor.parts import Components
from ray_sched.executor.run.argument_reader import references_in
from ray_sched.executor.run.calling import (
    UNFINISHED,
    Failed,
    arguments_for_next,
    call,
    in_short,
    is_plain,
    spread,
)
from ray_sched.executor.run.running import RunningFunction, RunningFunctions
from ray_sched.executor.state.dependencies import Dependencies
from ray_sched.runtime import nesting
from ray_sched.serialization.values import dumps_small, from_value
from ray_sched.wire import cloudburst_pb2 as cb

SHORT_S: Final = 0.001
NO_DEPENDENCIES: Final = Dependencies()
ALIKE: Final = attrgetter(
    "name", "code", "depth", "prints", "as_json", "takes_batch", "traceparent", "time_limit_ms"
)


class ShortCalls:
    """Only the thread that holds the executor's lock may use it."""

    def __init__(self, parts: Components, running: RunningFunctions, counts: dict[str, int]) -> None:
        self._parts = parts
        self._running = running
        self._counts = counts
        self._shows_arguments = parts.config.web.arguments != "hidden"
        self._is_on = parts.config.standalone  # a management node needs the runner's statistics

    def run_next(self) -> bool:
        """Run the next calls of the queue. Returns False, and does nothing, if they need the runner."""
        parts = self._parts
        request = parts.queue.first
        if request is None or self._running.all or parts.async_calls.all or not self._is_on:
            return False
        message: cb.FunctionCall | cb.DagSchedule
        if isinstance(request, CallRequest):
            message = request.call
            name, values = message.name, message.arguments.values[:]
            is_short, run = self._is_short(name, message.code), self._run_calls
        else:
            message, codes = request.schedule, request.schedule.codes
            name, values, run = request.function, request.arguments, self._run_chain  # type: ignore[assignment]
            is_short = (
                message.whole
                and not request.missed_at
                and not request.given
                and not message.continuation.name
                and len(message.arguments) == bool(values)
                and all([self._is_short(each, codes.get(each, 0)) for each in (name, *request.following)])
            )
        if not is_short or message.traceparent or message.time_limit_ms or not self._take(request, values):
            return False
        parts.prints.set_level(message.prints)
        function = RunningFunction(name, (request,), message.depth, time.monotonic(), math.inf)
        make_room = partial(self._running.waiting, function)
        self._running.all.append(function)
        program = program_of(request.answer_to.call_id)
        caller = nesting.Caller(function.depth, make_room, program, parts.library, request)
        try:
            nesting.run(caller, partial(run, caller, function, values, message.as_json))
        finally:
            self._running.end(function)
        if parts.inbox and not self._running.all:  # user messages are not for the next function
            parts.inbox.clear()
        return True

    def _is_short(self, name: str, code: int) -> bool:
        return self._parts.functions.is_usual(name, code) and self._parts.load.usual_s(name) < SHORT_S

    def _take(self, request: RunRequest, values: list[cb.Value]) -> bool:
        """Take the first request off the queue, unless its arguments or its result need the runner."""
        parts, to = self._parts, request.answer_to
        if not to.reply_to or to.key != to.call_id:
            return False
        for value in values:
            if value.shared or may_refer(value.body):
                return False
        if parts.arrivals.cancelled and parts.arrivals.cancelled.has(to.call_id, time.monotonic()):
            return False
        parts.queue.take_first()
        parts.journal.begin(request.entry)
        return True

    def _run_calls(
        self, caller: nesting.Caller, function: RunningFunction, values: list[cb.Value], as_json: bool
    ) -> None:
        """Run a one-shot call, and the next ones while they are like it, until a report is due."""
        parts, name, request = self._parts, function.function, caller.request
        note, add_run, lock, clock = parts.history.note, parts.runner.runs.add, parts.lock, time.monotonic
        loaded, library, spreads, alike = None, None, False, None
        each_s, done, total_s, takes_batch = [], 0, 0.0, request.call.takes_batch
        while True:
            to, keywords, began = request.answer_to, request.call.arguments.keywords, function.began
            names = to.call_id, name
            note(began, names, "{} runs", name)
            try:
                if loaded is None:
                    loaded, library = parts.functions.get(name), parts.functions.library_of(name)
                    spreads = not is_plain(loaded)
                lock.release()
                try:
                    arguments = [*map(from_value, values)]
                    if spreads:
                        arguments = spread(arguments, values)
                    request.shown = in_short(arguments, keywords) if self._shows_arguments else ""
                    result = call(loaded, library, arguments, keywords, as_json)
                    if type(result) in UNFINISHED:
                        result = parts.runner.continued(request, result)
                finally:
                    lock.acquire()
            except BaseException as error:
                result = Failed(error)
            now = clock()
            run_s = now - began
            each_s.append(run_s)
            total_s += run_s
            value = None if run_s >= SHORT_S or parts.prints.open else dumps_small(result, as_json)
            if value is None:
                self._finish(request, began, run_s, result)
            else:
                if not (takes_batch and parts.answers.hold(to, value, request.entry)):
                    parts.answers.result(to, value, NO_DEPENDENCIES, request.entry)
                note(now, names, "{} is done", name)
                add_run(to.call_id, name, "", time.time(), run_s, request.error, request.shown)
                done += 1
            following = parts.queue.first
            # After a wait, or with user messages or threads that wait, the next call starts anew.
            if type(following) is not CallRequest or total_s >= REPORT_S or function.waits or parts.inbox:
                break
            alike, values = alike or ALIKE(request.call), following.call.arguments.values[:]
            if (
                ALIKE(following.call) != alike
                or program_of(following.answer_to.call_id) != caller.program
                or parts.async_calls.all
                or not self._take(following, values)
            ):
                break
            request = caller.request = following
            function.requests, function.began = (request,), clock()
        self._counts["calls"] += len(each_s)
        if done:
            parts.load.ended.append((name, done, 0))
        parts.load.ran(name, total_s, now, each_s)

    def _run_chain(
        self, caller: nesting.Caller, function: RunningFunction, values: list[cb.Value], as_json: bool
    ) -> None:
        parts, name, request, result = self._parts, function.function, caller.request, None
        started, before = function.began, list[tuple[str, float, float, str]]()
        parts.history.note(started, request.names, "{} runs", name)
        while True:
            try:
                loaded = parts.functions.get(name)
                library = parts.functions.library_of(name)
                with parts.unlocked:
                    if before:
                        arguments = [*arguments_for_next(result, not is_plain(loaded))]
                    else:
                        arguments = [*map(from_value, values)]
                        if not is_plain(loaded):
                            arguments = spread(arguments, values)
                    request.shown = in_short(arguments, ()) if self._shows_arguments else ""
                    result = call(loaded, library, arguments, (), as_json)
                    if type(result) in UNFINISHED:
                        result = parts.runner.continued(request, result)
            except BaseException as error:
                result = Failed(error)
            now = time.monotonic()
            if not request.following or type(result) is Failed:
                break
            before.append((name, function.began, now, request.shown))
            if references_in(
                arguments_for_next(result, True), parts.functions.is_original(request.following[0])
            ):
                parts.queue.put_back(rest := request.follow((result,)))  # the runner reads their keys
                self._note_chain(rest, before)
                return
            request = request.follow(())
            name = function.function = request.function
            function.began = now
        run_s, to = now - function.began, request.answer_to
        value = None if now - started >= SHORT_S or parts.prints.open else dumps_small(result, as_json)
        if value is not None:
            parts.answers.result(to, value, NO_DEPENDENCIES, request.entry)
            parts.history.note(now, (to.call_id, name), "{} is done", name)
        if before:  # only now, because the caller waits
            self._note_chain(request, before)
        if value is None:
            self._finish(request, function.began, now - started, result)
        else:
            dag = request.schedule.dag.name
            parts.runner.runs.add(to.call_id, name, dag, time.time(), run_s, request.error, request.shown)
            parts.load.ended.append((name, 1, 0))
        self._counts["dag_runs"] += 1 + len(before)
        parts.load.ran(name, run_s, now)

    def _finish(self, request: RunRequest, began: float, took_s: float, result: Any) -> None:
        """Let the runner send an error or an unusual result. `took_s` is the time of the whole call."""
        parts = self._parts
        if not parts.runner.goes_on(request, NO_DEPENDENCIES, result):
            request.is_long = took_s >= LONG_CALL_S
            parts.runner.finish(request, NO_DEPENDENCIES, began, result)
        if took_s >= SHORT_S:
            parts.answers.send_held()

    def _note_chain(self, last: RunRequest, runs: list[tuple[str, float, float, str]]) -> None:
        assert isinstance(last, DagRequest)
        parts, to_unix_s, dag = self._parts, time.time() - time.monotonic(), last.schedule.dag.name
        following = [*(name for name, *_ in runs[1:]), last.function]
        for (name, began, ended, shown), after in zip(runs, following, strict=True):
            parts.history.note(ended, (last.id, name, dag), "{} is done, and {} follows", name, after)
            parts.runner.runs.add(last.id, name, dag, ended + to_unix_s, ended - began, ("", ""), shown)
            parts.load.ended.append((name, 1, 0))
            parts.load.ran(name, ended - began, ended)
