"""Runs functions: reads their arguments, calls them, and sends their results.

Rules:
1. No exception of user code leaves `Runner.run`, not even SystemExit. Pickles run user code, too.
2. Each request that ends is answered, or passed on to the next function, exactly once.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

from ray_sched.blobs import file_transfers, shared_files, shared_memory
from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import CancelledCalls
from ray_sched.core.catalog.dag_plans import BEGIN
from ray_sched.core.catalog.registry import SEVERAL, is_private
from ray_sched.core.executing.events import (
    CallRequest,
    DagRequest,
    KeysExist,
    Run,
    RunRequest,
    Sink,
    TriggerArrived,
)
from ray_sched.core.executing.load import ExecutorLoad
from ray_sched.core.executing.run_log import CANCELLED, RETURNED, RunLog
from ray_sched.errors import BadMessageError, FunctionNotFoundError
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.io.answers import LONG_CALL_S, MAX_KEPT_BYTES, NOT_FOUND, Answers
from ray_sched.executor.io.outbox import Outbox
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.run.argument_reader import ArgumentReader, KeysMissingError, NotSharedError
from ray_sched.executor.run.async_calls import AsyncCalls
from ray_sched.executor.run.call_history import History
from ray_sched.executor.run.calling import (
    UNFINISHED,
    BadArgumentsError,
    Failed,
    StoppedError,
    WholeTuple,
    arguments_for_next,
    call,
    call_batch,
    call_several,
    in_short,
    is_plain,
    pickled,
    unwrapped,
)
from ray_sched.executor.run.generators import Generators
from ray_sched.executor.run.missing_keys import MissingKeys
from ray_sched.executor.state.dependencies import Dependencies
from ray_sched.executor.state.value_cache import ValueCache
from ray_sched.journal.record_file import PendingRecords
from ray_sched.kvs.objects import set_lattice
from ray_sched.observe.logs import fields
from ray_sched.runtime import spans
from ray_sched.runtime.remote_errors import kind_of, parts_of, place_of
from ray_sched.serialization.values import dumps, failure, is_same, may_be_large, to_json_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.ports import CONTINUATION, Layout, tcp

logger = logging.getLogger(__name__)
_STARTED: Final = object()
"""Stands for the result of a call that goes on in the event loop."""


class _NotRegisteredError(Exception):
    """The function does not exist."""


class Runner:
    """Only the thread that holds the executor's lock may use it.

    Args:
        place: This executor, `ip:tid`.
        arrive: Takes triggers for this executor.
        unlocked: Releases the executor's lock while user code runs.
        missing_keys: Where requests wait for the keys that their arguments refer to.
        remembered: How many runs `runs` keeps.
    """

    def __init__(
        self,
        *,
        functions: Functions,
        async_calls: AsyncCalls,
        generators: Generators,
        prints: Prints,
        load: ExecutorLoad,
        shows_arguments: bool,
        cache: ValueCache,
        outbox: Outbox,
        answers: Answers,
        journal: PendingRecords[Destination],
        reports: Reports,
        cancelled: CancelledCalls,
        layout: Layout,
        scheduler_ips: Sequence[str],
        max_message_bytes: int,
        missing_keys: MissingKeys,
        rng: random.Random,
        history: History,
        place: str,
        arrive: Callable[[TriggerArrived | KeysExist], None],
        unlocked: AbstractContextManager[object],
        remembered: int,
    ) -> None:
        self.runs = RunLog(remembered)
        self.errors = 0
        """Requests that were answered with an error."""
        self._async_calls = async_calls
        self._generators = generators
        self._prints = prints
        self._load = load
        self._shows_arguments = shows_arguments
        self._history = history
        self._functions = functions
        self._arguments = ArgumentReader(cache, outbox, missing_keys, cancelled, unlocked)
        self._outbox = outbox
        self._answers = answers
        self._journal = journal
        self._reports = reports
        self._layout = layout
        self._scheduler_ips = scheduler_ips
        self._max_message_bytes = max_message_bytes
        self._missing_keys = missing_keys
        self._rng = rng
        self._place = place
        self._arrive = arrive
        self._unlocked = unlocked

    def run(self, run: Run, on_ran: Callable[[], None], on_next: Callable[[str], None]) -> tuple[bool, ...]:
        """Run a function for its requests, and return for each whether it is done (see `Finished`).

        `on_ran` is called when the function has returned, before its results are sent. In a whole chain it is
        called after the last function, and `on_next` is called with the name of each further function.
        """
        began = started = time.monotonic()
        requests = run.requests
        dependencies = [
            Dependencies(request.triggers if isinstance(request, DagRequest) else ()) for request in requests
        ]
        for request in requests:
            self._history.request(request, "{} runs")
            if request.once:
                self._answers.link(request.answer_to, request.once)
        results = self._results(run, dependencies)
        if results[0] is _STARTED:
            self._arguments.release()
            return (True,)
        first = requests[0]
        while first.following and not isinstance(results[0], Failed):
            assert isinstance(first, DagRequest)
            next_function, now = first.following[0], time.monotonic()
            self._history.request(first, "{} is done, and {} follows", next_function)
            self._log_run(first, now - began)
            first, began = first.follow((results[0],)), now
            requests = (first,)
            on_next(next_function)
            results = self._results(Run(next_function, requests, False), dependencies)
        if not all(_is_without_keys(result) for result in results):
            on_ran()
        now = time.monotonic()
        if now - started >= LONG_CALL_S:
            for request in requests:
                request.is_long = True
        run_s = (now - began) / len(requests)
        ended = []
        for request, result, read in zip(requests, results, dependencies, strict=True):
            if _is_without_keys(result):
                self._wait_for_keys(request, result.error.keys, read)
                ended.append(False)
                continue
            ended.append(self._finish(request, result, read))
            self._log_run(request, run_s)
        self._arguments.release()
        return tuple(ended)

    def _log_run(self, request: RunRequest, run_s: float) -> None:
        self._reports.function_ran(request.function, run_s)
        self.log_run(request, run_s, request.error)

    def log_run(self, request: RunRequest, run_s: float, failed: tuple[str, str]) -> None:
        """Add a run that ends now to `runs`. For `failed` see `RunLog.add`."""
        dag = request.schedule.dag.name if isinstance(request, DagRequest) else ""
        function, error = request.function, failed[0]
        self.runs.add(request.id, function, dag, time.time(), run_s, failed, request.shown)
        if not error:
            self._load.ended.append((function, int(not function.endswith(SEVERAL)), 0))
        elif error != RETURNED and not error.startswith(CANCELLED):
            self._load.ended.append((function, 0, 1))
        if self._prints.open and (error or not request.following):
            self._prints.end(request.answer_to.call_id)

    # --- calls ---

    def _results(self, run: Run, dependencies: list[Dependencies]) -> list[Any]:
        """Return the function's result for each request, or a `Failed`."""
        first = run.requests[0]
        try:
            try:
                name = run.function.removesuffix(SEVERAL)
                function = self._functions.get(
                    name, first.code, first.call.function if isinstance(first, CallRequest) else b""
                )
                library = self._functions.library_of(name)
            except FunctionNotFoundError as error:
                raise _NotRegisteredError(str(error)) from error
            is_async = isinstance(first, CallRequest) and getattr(function, "is_async", False)
            if (
                self._async_calls.all
                and not is_async
                and _may_wait(run)
                and not self._async_calls.admits(run.function)
            ):
                raise KeysMissingError(())
            spreads = not run.batched and not is_plain(function)
            prepared = [self._arguments.read(request, spreads) for request in run.requests]
            self._arguments.resolve(prepared, run, dependencies, self._functions.is_original(name))
        except BaseException as error:
            return [Failed(error)] * len(run.requests)
        good = [arguments for arguments in prepared if not isinstance(arguments, Failed)]
        if not good:
            return prepared
        self._prints.set_level(first.prints)
        with self._unlocked:
            if run.batched:
                results = iter(call_batch(function, library, good))
                return [item if isinstance(item, Failed) else next(results) for item in prepared]
            message = first.call if isinstance(first, CallRequest) else first.schedule
            keywords = first.call.arguments.keywords if isinstance(first, CallRequest) else ()
            if name != run.function:
                function = partial(self._call_several, first, function)
            if self._shows_arguments:
                first.shown = in_short(good[0], keywords)
            traceparent = "" if is_async else message.traceparent
            with spans.of_run(run.function, traceparent, _is_first(first)) as on_error:
                result = call(function, library, good[0], keywords, is_checked=message.as_json)
                if type(result) in UNFINISHED:
                    result = self.continued(first, result)
                if on_error and isinstance(result, Failed):
                    on_error(result.error)
        return [_STARTED if self.goes_on(first, dependencies[0], result) else result]

    def goes_on(self, request: RunRequest, dependencies: Dependencies, result: Any) -> bool:
        """Return whether the result is a coroutine, which runs in the event loop from now on."""
        if type(result) is not CoroutineType or not isinstance(request, CallRequest):
            return False
        self._async_calls.start(
            request, result, partial(self.finish, request, dependencies, time.monotonic())
        )
        return True

    def _call_several(self, request: RunRequest, function: Callable[..., Any], *arguments: Any) -> Any:
        results, errors, run_s = call_several(function, *arguments)
        request.shown = f"{len(results)} items of a map"
        self._load.ended.append((request.function, len(results) - len(errors), len(errors)))
        return results, errors, run_s

    def completed(self, result: Any) -> Any:
        """Return the items of a generator, the result of a coroutine, and other results as they are."""
        if type(result) not in UNFINISHED:
            return result
        return list(result) if type(result) is GeneratorType else self._async_calls.wait_for(_awaited(result))

    def continued(self, request: RunRequest, unfinished: Any) -> Any:
        """Return the result of a generator or an async function, a `Failed`, or a coroutine for the loop."""
        try:
            if isinstance(request, CallRequest) and type(unfinished) is not GeneratorType:
                return self._in_loop(request, unfinished)
            if isinstance(request, CallRequest) and request.call.stream:
                self._generators.send(request, unfinished)
                return []
            result = self.completed(unfinished)
        except BaseException as error:
            return Failed(error)
        return WholeTuple(result) if type(result) is tuple else result

    async def _in_loop(self, request: CallRequest, unfinished: Any) -> Any:
        with spans.of_run(request.function, request.call.traceparent, True) as on_error:
            try:
                if request.call.stream and type(unfinished) is AsyncGeneratorType:
                    await self._generators.send_async(request, unfinished)
                    return []
                return await _awaited(unfinished)
            except BaseException as error:
                if on_error:
                    on_error(error)
                return Failed(error)

    def finish(self, request: RunRequest, dependencies: Dependencies, began: float, result: Any) -> None:
        """Send the result, or the `Failed`, of a function that did not end within `run`."""
        run_s = time.monotonic() - began
        request.is_long |= run_s >= LONG_CALL_S
        self._finish(request, result, dependencies)
        self._log_run(request, run_s)

    def _wait_for_keys(self, request: RunRequest, keys: Sequence[str], dependencies: Dependencies) -> None:
        """Let a request run again when these keys exist."""
        if not keys:
            self._arrive(KeysExist(request))
            return
        if not request.missed_at:
            request.missed_at = time.monotonic()
            self._history.request(request, "{} waits for the key {}", keys[0])
        if isinstance(request, DagRequest) and request.given:  # what the functions before it have read
            read = cb.DagTrigger()
            dependencies.add_to(read)
            request.triggers = (read,)
        self._missing_keys.wait(request, keys)

    # --- results ---

    def _finish(self, request: RunRequest, result: Any, dependencies: Dependencies) -> bool:
        """Send a result or an error. Returns whether the request is done."""
        try:
            if isinstance(result, Failed):
                raise result.error
            if isinstance(request, DagRequest):
                return self._finish_dag_function(request, result, dependencies)
            to = request.answer_to
            value = self._as_json(result) if request.call.as_json else self._serialized(result, request, to)
            done_at = time.monotonic()
            self._answer(request, value, result, dependencies, as_json=request.call.as_json)
            self._history.request(request, "{} is done", at=done_at)
        except _NotRegisteredError as error:
            self._history.request(request, "{} failed: FunctionNotFoundError")
            request.error = str(error), ""
            self._fail(request, NOT_FOUND)
        except NotSharedError:
            self._history.request(request, "{} has arguments on another machine")
            request.error = RETURNED, ""
            self._fail(request, failure("has arguments on another machine", cause=cb.RemoteError.NOT_SHARED))
        except StoppedError as error:
            self._history.request(request, "{} {}", str(error))
            request.error = str(error), ""
            self._fail(request, failure(str(error), cause=error.cause))
        except BaseException as error:
            self._fail(request, self._error_value(request, error))
        return True

    def _error_value(self, request: RunRequest, error: BaseException) -> bytes:
        """Log an exception, and return it serialized."""
        name, place = type(error).__name__, place_of(error)
        self._history.request(request, "{} failed: {}", f"{name}, at {place}" if place else name)
        logger.info(
            "a run failed",
            extra=fields(id=request.id, function=request.function, error=kind_of(error), at=place),
        )
        is_bad_call = isinstance(error, BadArgumentsError)
        self._functions.explain(error)
        with self._unlocked:
            message, exception, traceback = parts_of(error)
            if is_bad_call:  # no code of the user raised it
                traceback = ""
            request.error = f"{name}: {message}", traceback
            return failure(
                message,
                cause=cb.RemoteError.BAD_ARGUMENTS if is_bad_call else cb.RemoteError.RAISED,
                pickled=exception,
                traceback=traceback,
                function=request.function,
            )

    def _answer(
        self, request: RunRequest, value: bytes, result: Any, dependencies: Dependencies, *, as_json: bool
    ) -> None:
        if request.is_long and not (isinstance(request, CallRequest) and request.is_streamed):
            self._keep(request, value, result)
        to, as_set, value = request.answer_to, None, _with_items(request, value)
        if (
            isinstance(request, CallRequest)
            and request.call.takes_batch
            and self._answers.hold(to, value, request.entry)
        ):
            return
        if isinstance(result, set) and not to.reply_to and not as_json:  # original clients expect this
            is_original = self._functions.is_original(request.function)
            with self._unlocked:
                as_set = set_lattice(result, is_original)
        self._answers.result(to, value, dependencies, request.entry, request.is_temporary, as_set)

    def _keep(self, request: RunRequest, value: bytes, result: Any) -> None:
        """Keep a result whose serialized form is sent to the caller. Other programs may read it, which have
        neither the caller's modules nor its shared memory."""
        if max(request.shared_bytes, len(value)) <= MAX_KEPT_BYTES:
            self._answers.keep(request.answer_to, self._serialized(result, request))

    def _fail(self, request: RunRequest, error: bytes) -> None:
        self.errors += 1
        if request.is_long:
            self._answers.keep(request.answer_to, error)
        self._answers.error(
            request.answer_to, _with_items(request, error), request.entry, request.is_temporary
        )

    def _as_json(self, result: Any) -> bytes:
        with self._unlocked:
            return to_json_value(unwrapped(result)).SerializeToString()

    def _serialized(self, result: Any, request: RunRequest, to: Destination | None = None) -> bytes:
        """Serialize a function's result. A large one goes to the shared memory of its caller's machine."""
        caller = to.reply_to if to is not None and not to.is_stored else ""
        by_name = is_private(request.function) and to is not None and not to.is_stored
        is_large = bool(caller) and may_be_large(result)
        is_near = is_large and shared_memory.is_near(caller)
        with self._unlocked:
            if is_near or (is_large and request.origin):
                value = pickled(partial(to_value, shares=True, by_name=by_name), unwrapped(result))
                if value.shared:
                    request.shared_bytes = shared_files.size(value.shared)
                    self._answers.note_file(value.shared)
                if is_near or not value.shared or _move_to(request.origin, value):
                    return value.SerializeToString(deterministic=True)
            return pickled(partial(dumps, by_name=by_name), unwrapped(result))

    def _finish_dag_function(self, request: DagRequest, result: Any, dependencies: Dependencies) -> bool:
        schedule, sinks = request.schedule, request.sinks
        value = b""
        is_last = not sinks and not schedule.continuation.name
        if request.reference.type == cb.MULTIEXEC:
            with self._unlocked:
                if any(is_same(unwrapped(result), raw) for raw in request.reference.invalid_results):
                    return False
        if is_last and schedule.as_json:
            value = self._as_json(result)
        elif not sinks:
            value = self._serialized(result, request, request.answer_to if is_last else None)
        if sinks:
            done_at = time.monotonic()
            self._trigger(request, result, dependencies)
            # Noted after the triggers are sent, because the next function waits for them.
            names = ", ".join(sink.function for sink in sinks)
            self._history.request(request, "{} is done, and triggers {}", names, at=done_at)
            self._journal.remove(request.entry)
            return True
        if schedule.continuation.name:
            self._continue(request, value)
        else:
            self._history.request(request, "{} is done")
            if time.time() - schedule.start_time >= LONG_CALL_S and schedule.triggers != [BEGIN]:
                request.is_long = True  # other functions ran before
            self._answer(request, value, result, dependencies, as_json=schedule.as_json)
        self._reports.dag_ended(schedule.dag.name, time.time() - schedule.start_time)
        return True

    def _continue(self, request: DagRequest, value: bytes) -> None:
        """Have a scheduler call the next DAG with the result."""
        continuation = request.schedule.continuation
        continuation.id = request.id
        continuation.result = value
        message = continuation.SerializeToString()
        if len(message) > self._max_message_bytes:
            raise BadMessageError(
                f"a continuation of {len(message)} bytes: a scheduler takes {self._max_message_bytes} "
                "(scheduler.max_message_bytes); put large results into the key-value store"
            )
        # The first one is our own. An original one would drop `reply_to`, and may not know our DAG.
        is_ours = request.schedule.number or request.schedule.reply_to
        scheduler = self._scheduler_ips[0] if is_ours else self._rng.choice(self._scheduler_ips)
        self._history.request(request, "{} is done, and DAG {} is called with it", continuation.name)
        self._outbox.send(tcp(scheduler, CONTINUATION), message)
        self._journal.remove(request.entry)

    def _trigger(self, request: DagRequest, result: Any, dependencies: Dependencies) -> None:
        """Send the result to the next functions."""
        trigger = cb.DagTrigger(id=request.id, source=request.function)
        with self._unlocked:
            convert = partial(to_value, by_name=is_private(request.function))
            trigger.arguments.values.extend([pickled(convert, each) for each in arguments_for_next(result)])
        if isinstance(result, WholeTuple):
            trigger.arguments.values[0].whole = True
        if request.schedule.consistency != cb.NORMAL:
            dependencies.add_to(trigger)
        addresses = [_address(sink, self._layout) for sink in request.sinks]  # all, before any is sent
        for sink, address in zip(request.sinks, addresses, strict=True):
            trigger.target_function = sink.function
            if sink.place == self._place:
                here = cb.DagTrigger()
                here.CopyFrom(trigger)
                self._arrive(TriggerArrived(here))
            else:
                self._outbox.send(address, trigger.SerializeToString())


def _move_to(origin: str, value: cb.Value) -> bool:
    """Move a value's file to its caller's machine. Returns False if that fails."""
    name = value.shared
    try:
        value.shared = file_transfers.put(origin, name)
    except (OSError, ValueError):
        return False
    finally:
        shared_files.remove(name)
    return True


async def _awaited(unfinished: Any) -> Any:
    return await unfinished if type(unfinished) is CoroutineType else [item async for item in unfinished]


def _with_items(request: RunRequest, value: bytes) -> bytes:
    """Add to a serialized result how many items were sent before it."""
    if isinstance(request, CallRequest) and request.is_streamed:
        return value + cb.Value(items=request.items).SerializeToString()
    return value


def _may_wait(run: Run) -> bool:
    """Return whether the run can go back to the queue, and no function waits for it."""
    first = run.requests[0]
    is_single = isinstance(first, CallRequest) or (first.reference.type == cb.REGULAR and not first.given)
    return is_single and not first.depth


def _address(sink: Sink, layout: Layout) -> str:
    """Return where a function's trigger goes."""
    ip, _, tid = sink.place.rpartition(":")
    if not ip or not tid.isdecimal():
        raise BadMessageError(f"the schedule names no executor for function {sink.function!r}")
    return tcp(ip, layout.port(layout.trigger, int(tid)))


def _is_without_keys(result: Any) -> bool:
    return isinstance(result, Failed) and isinstance(result.error, KeysMissingError)


def _is_first(request: RunRequest) -> bool:
    """Return whether no other function of its DAG has run before."""
    return isinstance(request, CallRequest) or (not request.given and request.schedule.triggers == [BEGIN])
