"""Turns what a function has returned or raised into the outcome of its run.

The executor classifies errors, because only it has the exception. It reports whether the options allow
another attempt, and the Ingress counts the attempts.

A *blob* is a large result that stays on the machine that has made it. A *chain* is a DAG without branches,
which one executor can run as a whole.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.reader import digest_of
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.catalog.registry import is_private
from ray_sched.core.runs.requests import CloudburstRequest, RunRequest
from ray_sched.core.runs.retry_rule import encode_backoff, outcome_after
from ray_sched.core.runs.run_log import RunLog
from ray_sched.core.values.blob_names import COPY, blob_name
from ray_sched.errors import HttpError, OtherPythonError, RaySchedError, Retry, TimeLimitError
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.cloudburst.cloudburst_answers import CloudburstAnswers
from ray_sched.executor.code.loaded_functions import Functions, LoadError
from ray_sched.executor.code.stored_code import MissingCodeError
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.io.reports import Reports
from ray_sched.executor.pool.own_functions import OtherProgramError
from ray_sched.executor.run.argument_reader import NoInputError, NotSharedError
from ray_sched.executor.run.failure_log import FailureLog, is_last_failure_of_job
from ray_sched.executor.run.invocation import (
    BadArgumentsError,
    Failed,
    NotRegisteredError,
    StoppedError,
    WholeTuple,
    arguments_for_next,
    pickled,
    unwrapped,
    within_limit,
)
from ray_sched.executor.state.machine_blobs import MachineBlobs
from ray_sched.kvs.lattices import Lattice, MultiCausal
from ray_sched.kvs.objects import set_lattice
from ray_sched.observe.logs import fields
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import kind_of, parts_of, place_of, title
from ray_sched.serialization.values import (
    IS_FINAL,
    NOT_FOUND,
    dumps,
    dumps_for_all,
    dumps_small,
    failure,
    is_same,
    may_be_large,
    to_json_value,
    to_value,
    to_value_for_all,
)
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

logger = logging.getLogger(__name__)

MAX_KEPT_BYTES: Final = 2**24
"""Larger results of long calls are not kept."""
MAX_ERROR_TEXT: Final = 1000
NO_SPACE_WARNING_S: Final = 60.0
"""Time between two warnings that large results have no space."""
NOTED_S: Final = 0.1
"""The timeline gets the arguments of a map's item that takes this long. It must be below `LONG_CALL_S`."""
NO_ERROR: Final = "", ""


class Endings:
    """Ends runs. Only the thread that holds the executor's lock may use it."""

    def __init__(
        self,
        base: ExecutorBase,
        functions: Functions,
        reports: Reports,
        cloudburst_answers: CloudburstAnswers,
        blobs: MachineBlobs,
        prints: Prints,
    ) -> None:
        self.runs = RunLog(base.config.constants.remembered)
        self.failure_log = FailureLog(base.unlocked)
        self.counts = {"calls": 0, "dag_runs": 0, "errors": 0}
        self._functions = functions
        self._reports = reports
        self._cloudburst_answers = cloudburst_answers
        self._prints = prints
        self._history = base.history
        self._unlocked = base.unlocked
        self._blobs = blobs
        self._warn_at = 0.0

    def end(self, request: RunRequest, result: Any, run_s: float, call_s: float) -> bool:
        """End a run with a result or a `Failed`. `call_s` is the time of its whole chain.

        Returns False if a function of Cloudburst's protocol has to run again, because the result is invalid.
        """
        error = NO_ERROR
        try:
            if type(result) is Failed:
                if isinstance(result.error, OtherProgramError) and isinstance(request, CloudburstRequest):
                    self._cloudburst_answers.hand_back(request, result.error.key)
                    return True
                raise result.error.with_traceback(result.traceback)
            outcome = self._outcome(request, result, call_s >= LONG_CALL_S or request.header.is_long)
            self._history.add((time.monotonic(), request.names, "{} is done", (request.function,)))
        except BaseException as raised:
            outcome, error = self._failure(request, raised)
        if self._prints.open:
            self._prints.end(request)
        if request.items is not None:
            outcome = outcome if isinstance(outcome, pb.Outcome) else pb.Outcome(value=outcome)
            outcome.value += cb.Value(items=request.items).SerializeToString()
        if run_s >= NOTED_S and request.header.is_of_map and request.shown:
            request.noted().arguments = request.shown
        is_done = True
        if isinstance(request, CloudburstRequest):
            is_done = self._cloudburst_answers.end(
                request, outcome if isinstance(outcome, pb.Outcome) else pb.Outcome(value=outcome)
            )
        elif request.header.executor_may_store and isinstance(outcome, bytes):
            self._cloudburst_answers.store_result(request, outcome)
        else:
            self._reports.end(request, outcome)
        self.log_run(request, run_s, error)
        return is_done

    def log_run(self, request: RunRequest, run_s: float, failed: tuple[str, str] = NO_ERROR) -> None:
        """Count the run of a function that ends now. For `failed` see `RunLog.add`."""
        dag = request.header.dag
        self.runs.add(request.id, request.function, dag, time.time(), run_s, failed, request.shown)
        self.counts["dag_runs" if dag else "calls"] += 1
        if self._reports.has_mgmt:
            self._reports.function_ran(request.function, run_s)

    def count_runs(self, like: RunRequest, count: int, run_s: float) -> None:
        """Count several runs of one function, as `log_run` does, but without entries in `runs`."""
        self.runs.skip(count)
        self.counts["calls"] += count
        for _ in range(count if self._reports.has_mgmt else 0):
            self._reports.function_ran(like.function, run_s)

    # --- results ---

    def _outcome(self, request: RunRequest, result: Any, is_long: bool) -> bytes | pb.Outcome:
        """Return the serialized result, or an outcome if there is more to it. Raises BadMessageError."""
        header = request.header
        if header.invalid_results:
            with self._unlocked:
                if any(is_same(unwrapped(result), raw) for raw in header.invalid_results):
                    return pb.Outcome(kind=pb.Outcome.INVALID)
        if header.has_next:
            return within_limit(self._for_next(request, result))
        result = unwrapped(result)
        if request.types is not None and request.items is None:
            with self._unlocked:
                result = request.types.result(result)
        wants_copy = is_long and request.items is None
        if (value := dumps_small(result, header.as_json)) is None:
            with self._unlocked:
                value, blob = self._serialized(request, result)
            if blob:
                return self._with_large_copy(request, result, value, blob, wants_copy)
            within_limit(value)
        if header.is_for_caller:
            if not wants_copy or len(value) > MAX_KEPT_BYTES:
                return value
            with self._unlocked:
                copy = value if header.as_json else pickled(dumps, result)
            return pb.Outcome(value=value, stored=b"" if copy == value else copy)
        if (lattice := self._lattice(request, result, value)) is None:
            return value
        stored = lattice.serialize()
        within_limit(value, len(stored))
        return pb.Outcome(value=value, lattice_type=lattice.type, stored=stored)

    def _serialized(self, request: RunRequest, result: Any) -> tuple[bytes, bytes | None]:
        """Return a serialized `Value`, and the answer that names a blob if the result is large.

        With a blob, the `Value` is empty, unless it is JSON.
        """
        header = request.header
        if header.as_json:
            value = to_json_value(result).SerializeToString()
            return value, self._blob_of_parts(request, [memoryview(value)])
        by_name = header.is_for_caller and is_private(request.function)
        if blob := self._blob_if_large(request, result, by_name):
            return b"", blob
        convert = partial(dumps, by_name=by_name) if header.is_for_caller else dumps_for_all
        return pickled(convert, result), None

    def _blob_if_large(self, request: RunRequest, result: Any, by_name: bool) -> bytes | None:
        if not request.header.stay_bytes or not may_be_large(result):
            return None
        return self._blob_of_parts(request, pickled(partial(shared_files.parts_of, by_name=by_name), result))

    def _blob_of_parts(self, request: RunRequest, parts: Sequence[memoryview]) -> bytes | None:
        is_large = 0 < request.header.stay_bytes <= shared_files.size_of(parts)
        return self._blob(request, _blob_name(request), parts) if is_large else None

    def _with_large_copy(
        self, request: RunRequest, result: Any, value: bytes, answer: bytes, wants_copy: bool
    ) -> pb.Outcome:
        """Return the outcome for a blob.

        If the store needs the result, a second blob holds it in the form that all programs can read.
        """
        may_be_copied = self._blobs.keeps_copies and answer_forms.blob_in(answer).size <= MAX_KEPT_BYTES
        if request.header.is_for_caller and not (wants_copy and may_be_copied):
            return pb.Outcome(value=answer)
        with self._unlocked:
            value = value or pickled(dumps if request.header.is_for_caller else dumps_for_all, result)
        lattice = self._lattice(request, result, value)
        content = within_limit(value if lattice is None else lattice.serialize())
        with self._unlocked:
            copy = self._blob(request, _blob_name(request) + COPY, [memoryview(content)])
            if request.header.has_own_result and not request.header.is_kept and lattice is None:
                ref = answer_forms.blob_in(answer)
                ref.result_key, ref.digest = request.header.to.key, digest_of(content)
                answer = answer_forms.of_blob(ref)
        lattice_type = 0 if lattice is None else lattice.type
        return pb.Outcome(value=answer, lattice_type=lattice_type, stored=copy or content)

    def _blob(self, request: RunRequest, name: str, parts: Sequence[memoryview]) -> bytes | None:
        """Write a blob, and return the answer that names it; None if it has no space anywhere."""
        try:
            return answer_forms.of_blob(self._blobs.add(name, parts))
        except OSError as error:
            size_mb = shared_files.size_of(parts) / 1e6
            problem = f"a result of {size_mb:.1f} MB cannot be stored on its node ({error.strerror or error})"
        try:
            blob = self._blobs.add_to_store(name, parts)
        except RaySchedError as error:
            way = "pass through the scheduler, which needs several times their size in memory"
            self._warn_of_no_space(request, f"{problem}, nor in the store ({error})", way)
            return None
        self._warn_of_no_space(request, problem, "are written to the store, which is slower")
        return answer_forms.of_blob(blob)

    def _warn_of_no_space(self, request: RunRequest, problem: str, way: str) -> None:
        """Log a warning, and send it to the call's program as if the function had printed it."""
        if time.monotonic() < self._warn_at:
            return
        self._warn_at = time.monotonic() + NO_SPACE_WARNING_S
        text = (
            f"{problem}. Large results now {way}. Free space in /dev/shm or in executor.result_dir, or drop "
            "the futures that you no longer need."
        )
        logger.warning(text, extra=fields(id=request.id))
        self._prints.write_for(request, f"WARNING: {text}\n")

    def _lattice(self, request: RunRequest, result: Any, value: bytes) -> Lattice | None:
        """Return the lattice in which a result is stored; None if it is not stored, or stored as bytes."""
        header = request.header
        to = request.answer_to if isinstance(request, CloudburstRequest) else header.destination(request.id)
        if not header.is_stored or header.is_continued or to.address:
            return None
        if to.causal and request.dependencies is not None:
            clock, others = request.dependencies.of_write(to.key, to.writer)
            return MultiCausal(clock, others, frozenset((value,)))
        if isinstance(result, set) and not (
            to.reply_to or to.causal or header.as_json
        ):  # as Cloudburst clients expect
            with self._unlocked:
                return set_lattice(result, self._functions.is_cloudburst(request.function))
        return None

    def _for_next(self, request: RunRequest, result: Any) -> bytes:
        """Return the `Arguments` that the next functions of a DAG get, or a blob whose `BlobRef` has them."""
        by_name, items = is_private(request.function), arguments_for_next(result)
        with self._unlocked:
            blob = self._blob_if_large(request, items[0] if len(items) == 1 else items, by_name)
            may_go_to_cloudburst = isinstance(request, CloudburstRequest) and not by_name
            convert = to_value_for_all if may_go_to_cloudburst else partial(to_value, by_name=by_name)
            values = [cb.Value() if blob else pickled(convert, each) for each in items]
            arguments = cb.Arguments(values=values)
        if isinstance(result, WholeTuple):
            arguments.values[0].whole = True
        if request.dependencies is not None:
            arguments.dependencies.extend(request.dependencies.versions())
        if not blob:
            return arguments.SerializeToString()
        ref = answer_forms.blob_in(blob)
        ref.arguments = arguments.SerializeToString()
        return answer_forms.of_blob(ref)

    # --- errors ---

    def _failure(self, request: RunRequest, error: BaseException) -> tuple[pb.Outcome, tuple[str, str]]:
        """Return the outcome, and the error's text and traceback for `runs`."""
        traceback, retry_on = "", request.header.options.retry_on
        if isinstance(error, NotRegisteredError) and isinstance(error.__cause__, MissingCodeError):
            self._history.request(request, "{} failed: StoreDownError")
            missing = cb.Value(error=cb.RemoteError(missing_code=error.__cause__.name)).SerializeToString()
            kind, text, value = pb.Outcome.NOT_RUN, str(error), failure(str(error)) + missing
        elif isinstance(error, NotRegisteredError):
            self._history.request(request, "{} failed: FunctionNotFoundError")
            kind, text, value = pb.Outcome.NOT_RUN, str(error), NOT_FOUND
        elif isinstance(error, NotSharedError):
            kind, text = pb.Outcome.NOT_SHARED, "has arguments on another machine"
            self._history.request(request, "{} {}", text)
            value = failure(text)
        elif isinstance(error, NoInputError):
            self._history.request(request, "{} cannot fetch the result of {}", error.id)
            return pb.Outcome(kind=pb.Outcome.NO_INPUT, value=error.answer, error=error.id), NO_ERROR
        elif isinstance(error, StoppedError):
            self._history.request(request, "{} {}", text := str(error))
            is_cancelled = error.cause == cb.RemoteError.CANCELLED
            kind = pb.Outcome.CANCELLED if is_cancelled else outcome_after(TimeLimitError, retry_on)
            value = failure(text, cause=error.cause)
        else:
            kind = pb.Outcome.FAILED if _is_fault_of_caller(error) else outcome_after(type(error), retry_on)
            text, traceback, value = self._raised(request, error)
        if kind == pb.Outcome.NOT_RUN and not request.is_first:  # functions before it have run
            kind, value = pb.Outcome.FAILED, value + IS_FINAL
        self.counts["errors"] += 1
        has_not_begun = request.is_unloadable and not request.position
        job_waits = isinstance(error, OtherPythonError) and request.header.is_for_job and has_not_begun
        if is_last_failure_of_job(request, kind) and not job_waits:
            self._log_failure(request, error)
        short = text[:MAX_ERROR_TEXT].encode(errors="replace").decode()
        outcome = pb.Outcome(kind=kind, value=value, error=short, function=request.function)
        outcome.cannot_load = isinstance(error, LoadError) and error.is_cloudburst
        outcome.needs_other_python = job_waits
        return outcome, (text, traceback)

    def _log_failure(self, request: RunRequest, error: BaseException) -> None:
        if isinstance(error, StoppedError):  # this is the I/O thread
            stopped = TimeLimitError(f"function {title(request.function)!r} {error}")
            self.failure_log.add(request, stopped.with_traceback(error.__traceback__), may_block=False)
        else:
            function = nesting.current()
            self.failure_log.add(request, error, may_block=function is None or not function.is_async)

    def _raised(self, request: RunRequest, error: BaseException) -> tuple[str, str, bytes]:
        """Log an exception. Return its text, its traceback, and the error value."""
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
            traceback = self._functions.with_source(request.function, traceback)
            if is_bad_call:  # no code of the user raised it
                traceback = ""
            value = failure(
                message,
                cause=cb.RemoteError.BAD_ARGUMENTS if is_bad_call else cb.RemoteError.RAISED,
                pickled=exception,
                traceback=traceback,
                function=request.function,
            )
            if isinstance(error, Retry) and isinstance(error.after_s, (int, float)):
                value += encode_backoff(error.after_s)
            if status := _http_status(error):
                value += cb.Value(error=cb.RemoteError(http_status=status)).SerializeToString()
        return f"{name}: {message}", traceback, value


def _blob_name(request: RunRequest) -> str:
    return blob_name(request.owner.address, request.owner.session, request.number)


def _http_status(error: BaseException) -> int:
    """Return the status of an HttpError, or 0. A subclass may have any value in `status`."""
    status = getattr(error, "status", 0) if isinstance(error, HttpError) else 0
    return int(status) if isinstance(status, int) and 400 <= status <= 599 else 0


def _is_fault_of_caller(error: BaseException) -> bool:
    """Return whether an error is the caller's fault, so that another attempt would fail, too."""
    return isinstance(error, BadArgumentsError) or 400 <= _http_status(error) < 500
