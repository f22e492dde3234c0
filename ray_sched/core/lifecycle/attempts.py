"""The attempts at a call: how one ends, and whether another one follows.

| an attempt ends because | the call |
| --- | --- |
| the function returns | ends with its result |
| the function raises an error of `retry_on` | is repeated, `retries` times |
| it reaches its time limit, and TimeLimitError matches `retry_on` | is repeated, `retries` times |
| the function raises `Retry`, which may name the backoff | is repeated, `retries` times |
| its executor is gone | is repeated, `retries` times |
| its machine is lost before it has stored a large result | is repeated if it has `retries` |
| memory has run out: it would end the next executor, too | fails |
| it has not started: the executor is busy or stops, or the run was lost | waits again; no attempt counts |
| a job needs bytecode of another Python | waits; no attempt counts: see `other_python.py` |

A call is not repeated after it was cancelled, or after its caller has got an item. An attempt at a DAG runs
all of its functions. `core/backoff.py` has the delays between attempts.

A *step* is the call of one function of a DAG. A *sink* is a function without successors.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.core.backoff import retry_delay_s
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import AttemptNotes, Call, Header, Result
from ray_sched.core.calls.delays import FOR_STORE
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.calls.notices import StepEnded, ToPlace
from ray_sched.core.calls.states import (
    CANCEL,
    DONE,
    END,
    HOLD,
    IN_QUEUE,
    RELEASE,
    RETRY,
    RETURN,
    SENT,
    SUCCEEDED,
    Delayed,
    Ended,
    HandedOver,
    NeedsArguments,
    Queued,
    Sent,
)
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.core.cloudburst.cloudburst_executors import SharedArgumentError
from ray_sched.core.dag_runs import DagRun, has_blob_for_next
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.runs.retry_rule import requested_backoff_s
from ray_sched.core.runs.run_log import CANCELLED
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.values.blobs import LOST, why_not_again
from ray_sched.core.values.results import is_current
from ray_sched.errors import NoResourcesError, RaySchedError
from ray_sched.serialization.values import IS_FINAL, failure, remote_error
from ray_sched.wire import answer_forms, blocks
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Cancellation, Outcome
from ray_sched.wire.codec import code_of, parse

NO_EXECUTOR_DELAY_S: Final = 5.0
"""A durable job that finds no executor tries again after this time."""
NO_STORE_DELAY_S: Final = 0.5
"""A call that cannot read from the store tries again after this time. Its executor may fail at once."""
ARGUMENTS_S: Final = 600.0
"""Time that a running program has to send arguments again. It may be busy, or its computer may sleep."""
NOT_SHARED: Final = "has large arguments that its executor cannot read"
PROGRAM_GONE: Final = f"{NOT_SHARED}, and its client was closed"


class Attempts:
    """Ends attempts and calls.

    The methods of the section "from outside" take any pending call. For all others, the call must be in no
    queue and in no session.
    """

    def __init__(self, data: CallData, dispatcher: Dispatcher, mode: GroupMode, rng: Rng) -> None:
        self._table = data.table
        self._sessions = data.sessions
        self._results = data.results
        self._blobs = data.blobs
        self._given = data.given
        self._inputs = data.inputs
        self._delays = data.delays
        self._dag_runs = data.dag_runs
        self._plans = data.plans
        self._stats = data.stats
        self._notices = data.notices
        self._waiting = dispatcher.waiting
        self._splitter = dispatcher.splitter
        self._mode = mode
        self._rng = rng

    # --- the call ends ---

    def succeed(self, calls: list[Call], results: Sequence[Result], now: float) -> None:
        """End calls with one header, whose results are neither large nor kept."""
        header = calls[0].header
        if header.is_step or header.is_continued:
            for call, result in zip(calls, results, strict=True):
                self.end(call, SUCCEEDED, result, now)
        else:
            self._table.transition(calls, END, now, SUCCEEDED, results=results)
            self._deliver(calls, now)

    def end(self, call: Call, state: Ended, result: Result, now: float) -> None:
        """End a call, unless it has succeeded and goes on as its continuation."""
        header = call.header
        if state.kind == Outcome.DONE and header.is_continued and not header.is_step:
            self._continue(call, result.answer, now)
            return
        if call.count > 1:  # each item of a block gets this error
            result = Result(blocks.joined([result.answer] * call.count))
        self._table.transition([call], END, now, state, results=[result])
        if header.is_step:
            self._inputs.on_over([call], now)
            self._notices.append(StepEnded(call))
            return
        if answer_forms.is_blob(result.answer):
            self._results.add_blob(call, self._inputs.of.get(call, ()), now)
        self._deliver([call], now)

    def _deliver(self, calls: list[Call], now: float) -> None:
        if self._inputs.is_used:
            self._inputs.on_over(calls, now)
        self._results.deliver(calls, now)

    def _end_as_cancelled(self, call: Call, now: float, *, has_begun: bool = False) -> None:
        reason = f"{CANCELLED} while it ran" if has_begun else f"{CANCELLED} before it started"
        answer = failure(reason, cause=cb.RemoteError.CANCELLED)
        self.end(call, Ended(Outcome.CANCELLED, reason), Result(answer), now)

    def _continue(self, call: Call, answer: bytes, now: float) -> None:
        """Let a call go on as the DAG of its continuation."""
        continuation = call.header.fields.continuation
        plan = self._plans.of_continuation(call.header, continuation.name)
        if isinstance(call.state, Sent):  # it has no END for this run
            self._stats.on_returned(call.header.target, 1)
        self._table.transition([call], RETURN if isinstance(call.state, Sent) else RELEASE, now, IN_QUEUE)
        try:
            header, arguments = cloudburst_messages.continued(
                call.header, continuation, parse(cb.Value, answer), plan
            )
            if call.header.fields.has_futures:  # the results that its client has sent along
                arguments += cb.DagCall(inputs=parse(cb.DagCall, call.arguments).inputs).SerializeToString()
        except RaySchedError as error:
            self.on_unsendable(call, error, now)
            return
        self._table.rewrite(call, header, arguments, now)
        if self.is_unwanted(call):
            self._end_as_cancelled(call, now)
        else:
            self._notices.append(ToPlace(call, first=True, has_begun=True))

    # --- an attempt has failed ---

    def fail(self, call: Call, kind: int, error: str, answer: bytes, now: float) -> None:
        """Repeat a call if `kind` and its options allow that, or end it with the error.

        A step is never repeated alone: its whole DAG is.
        """
        header = call.header
        if kind == Outcome.MAY_RETRY and not header.is_step:
            has_attempts_left = _has_attempts_left(call)
            if has_attempts_left and CANCEL in call.marks:  # without the cancellation, it would run again
                self._end_as_cancelled(call, now, has_begun=True)
                return
            if has_attempts_left and not call.marks:
                notes = call.notes or AttemptNotes()
                self._delays.hold(call, RETRY, Delayed(now + self._backoff_s(call, answer), error), now)
                if header.is_job:
                    call.notes = notes.after_failure(remote_error(answer).traceback)
                return
            kind = Outcome.FAILED
        # A client repeats a call that has not run, and one whose error it reads from the store.
        if call.failures and (header.is_kept or kind == Outcome.NOT_RUN):
            answer += IS_FINAL
        if header.is_job and call.notes is not None:
            answer += call.notes.for_error()
        is_long = not header.is_step and now - (call.sent_at() or now) >= LONG_CALL_S
        self.end(call, Ended(kind, error), Result(answer, is_kept=is_long), now)

    def _backoff_s(self, call: Call, answer: bytes) -> float:
        header, failures = call.header, call.failures + 1
        if (asked_s := requested_backoff_s(answer)) is not None:
            return asked_s
        return retry_delay_s(failures, self._rng.random(), header.options.retry_delay_s, is_job=header.is_job)

    # --- the call has not started, so no attempt counts ---

    def give_back(self, call: Call, now: float, *, delay_s: float = 0.0) -> None:
        """Queue a call again that its executor has not started."""
        self._table.transition([call], RETURN, now, IN_QUEUE)
        if self.is_unwanted(call):
            self._end_as_cancelled(call, now)
        elif delay_s:
            self._delays.delay(call, now + delay_s, now, "a free process of its program")
        else:
            self._notices.append(ToPlace(call, first=True))

    def suspend(self, call: Call, state: Delayed, now: float) -> None:
        """Hold a call, or the whole DAG of a step, without a timer. A DAG begins again when it is resumed."""
        whole = self._dag_runs.whole(call)
        run = self._dag_runs.of_call(whole)
        if call is not whole:
            self._end_as_cancelled(call, now)
        self._table.transition([whole], HOLD, now, state)
        self._stop_steps(run, Cancellation.WAITING, now)

    def _has_client(self, call: Call) -> bool:
        """Return whether the client that has made a call still takes answers."""
        return not self._results.callers.has_departed(call.header.caller)

    def is_unwanted(self, call: Call) -> bool:
        """Return whether a call was cancelled, or is a step of a DAG that has failed."""
        return CANCEL in call.marks or (call.header.is_step and self._dag_runs.of_step(call).has_failed)

    def on_unsendable(self, call: Call, error: RaySchedError, now: float) -> None:
        """End a call that cannot be sent, unless waiting may help."""
        mode = self._mode
        may_wait = call.header.options.detached and mode.is_durable and mode.is_serving
        if isinstance(error, SharedArgumentError):
            self.ask_for_arguments(call, now, into_message=True)
        elif type(error) is NoResourcesError and may_wait:
            self._delays.delay(call, now + NO_EXECUTOR_DELAY_S, now, f"an executor: {error}")
        else:
            self.fail(call, Outcome.NOT_RUN, str(error), failure(str(error), code_of(error)), now)

    def ask_for_arguments(self, call: Call, now: float, *, into_message: bool = False) -> None:
        """Handle a call whose executor cannot read its large arguments: ask its program to move them."""
        whole = self._dag_runs.whole(call)
        if isinstance(call.state, Sent) and self._given.note_miss(whole, call, now):
            self.give_back(call, now)
            return
        if not self._has_client(whole):
            self._results.keep([whole], now)  # a program that was only out of reach may send it again
            self.fail(call, Outcome.NOT_RUN, PROGRAM_GONE, failure(PROGRAM_GONE), now)
        elif whole.header.caller and not whole.has_ended:
            self._delays.hold(call, HOLD, NeedsArguments(now + ARGUMENTS_S), now)
            self._given.ask_to_move(whole, now, into_message=into_message)
        else:
            self.fail(call, Outcome.NOT_RUN, NOT_SHARED, failure(NOT_SHARED), now)

    def wait_for_store(self, call: Call, now: float) -> None:
        """Delay a call whose executor cannot read an argument or an input, because the store is away."""
        self._delays.delay(call, now + NO_STORE_DELAY_S, now, FOR_STORE)
        self._given.ask_to_bypass_store(self._dag_runs.whole(call), now)

    def fail_without_arguments(self, call: Call, now: float) -> None:
        """End a call that has waited in vain for its large arguments."""
        reason = f"{NOT_SHARED}, and its client process did not resend them"
        self.fail(call, Outcome.NOT_RUN, reason, failure(reason), now)

    # --- from outside: for the caller, or because the group cannot go on ---

    def cancel(self, call: Call, scope: Cancellation.Scope, now: float) -> bool:
        """Cancel a call as far as `scope` allows. Return whether it was still waiting."""
        phase = self._dag_runs.phase_of(call)
        has_begun = phase == SENT
        if phase == DONE or (has_begun and scope == Cancellation.WAITING):
            return False
        if isinstance(call.state, (Sent, HandedOver)):
            for item in self._splitter.into_items(call, now):
                self._stop_run(item, scope, now)
            return False
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        self._end_as_cancelled(call, now, has_begun=has_begun)
        self._stop_steps(run, scope, now)
        return not has_begun

    def _stop_run(self, call: Call, scope: Cancellation.Scope, now: float) -> None:
        if (session := self._sessions.of(call)) is not None:  # Cloudburst executors cannot stop a call
            self._results.keys.remove(call, now)
            self._table.mark(call, CANCEL, now, scope)
            self._sessions.cancel(session, call.run, scope)

    def _stop_steps(self, run: DagRun | None, scope: Cancellation.Scope, now: float) -> None:
        """Start no further functions of a DAG attempt, and cancel the pending ones. `run` may be None."""
        if run is None or run.has_failed:
            return
        run.has_failed = True
        for step in run.steps.values():
            self.cancel(step, scope, now)

    def interrupt(self, call: Call, kind: int, error: str, answer: bytes, now: float) -> None:
        """End a pending call's attempt, or its wait, with an error.

        For a `Queued` call, pass a `kind` that allows no retry.
        """
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        self._sessions.take_back(call)
        self.fail(call, kind, error, answer, now)
        self._stop_steps(run, Cancellation.WAITING, now)

    def take_back(self, call: Call, until: float, now: float) -> None:
        """Delay a call whose run was never sent. Do nothing if the call no longer has that run."""
        if self._sessions.take_back(call):
            self._delays.delay(call, until, now)
            if self.is_unwanted(call):
                self._end_as_cancelled(call, now)

    def return_to_client(self, call: Call, now: float) -> bool:
        """End a waiting call, so that its client resends it to another member.

        Return False without a client.
        """
        if not self._has_client(call):
            return False
        run = self._dag_runs.of_call(call)
        self._waiting.remove(call)
        answer = failure(STOPS, cb.NO_RESOURCES, cause=cb.RemoteError.NOT_STARTED)
        self.end(call, Ended(Outcome.NOT_RUN, STOPS), Result(answer), now)
        self._stop_steps(run, Cancellation.WAITING, now)
        return True

    def turn_away(self, call: Call, now: float) -> None:
        """Handle a waiting call while the group stops: a job is delayed, and any other call ends."""
        run = self._dag_runs.of_call(call)
        if not call.header.is_job:
            self.interrupt(call, Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
        elif run is not None or isinstance(call.state, Queued):
            self._waiting.remove(call)
            self._table.transition([call], HOLD, now, Delayed(now))
            self._stop_steps(run, Cancellation.WAITING, now)

    # --- a step has ended ---

    def on_step_ended(self, step: Call, now: float) -> None:
        """Start the next steps, answer the DAG's caller, or end the attempt."""
        run, ended = self._dag_runs.of_step(step), step.state
        assert isinstance(ended, Ended)
        run.on_ended(step)
        if has_blob_for_next(step):
            self._blobs.add(step, (), now)
        if ended.kind not in (Outcome.DONE, Outcome.INVALID):
            if self._is_current(run):
                may_have_run = ended.kind == Outcome.NOT_RUN and len(run.steps) > 1
                answer = step.answer + IS_FINAL if may_have_run else step.answer
                self.fail(run.call, ended.kind, ended.error, answer, now)
            self._stop_steps(run, Cancellation.WAITING, now)
        elif not run.has_failed:
            self._go_on(run, step, now)
        if not run.open:
            self._dag_runs.remove(run, now)

    def _is_current(self, run: DagRun) -> bool:
        """Return False if the DAG call has ended, or has gone on to its next attempt."""
        return self._dag_runs.of_call(run.call) is run

    def _go_on(self, run: DagRun, step: Call, now: float) -> None:
        is_sink = step.has_succeeded and not step.header.fields.step.has_next
        if is_sink and self._is_current(run):
            self._on_sink_ended(run, step, now)
        self._dag_runs.add_steps(run, step, now)
        if not run.open and self._is_current(run):
            reason = f"function {run.without_result()!r} returned no valid result"
            self.fail(run.call, Outcome.MAY_RETRY, reason, failure(reason), now)

    def _on_sink_ended(self, run: DagRun, step: Call, now: float) -> None:
        call, first = run.call, run.first_sink
        if run.is_complete:
            self.end(call, SUCCEEDED, _result_of_dag(call.header, first.result, step.result), now)
        elif not call.header.is_continued:
            is_due = not run.is_answered and not run.needs_files
            run.is_answered |= is_due
            self._results.deliver_sink(call, step.result, first.answer if is_due else None, now)

    # --- a large result is on its way to the store ---

    def end_writes(self, now: float) -> None:
        """Process the outcomes of the writes that machines were ordered to make."""
        while self._blobs.written:
            write, error, is_lost = self._blobs.written.popleft()
            call = write.call
            assert call is not None
            if is_lost and is_current(write) and (call.header.is_stored or call.header.is_kept):
                self._on_result_lost(call, now)
            self._results.on_written(write, error, now)

    def _on_result_lost(self, call: Call, now: float) -> None:
        if not (reason := why_not_again(call)):
            self._inputs.make_again(call, now)
            return
        self._blobs.remove(call)
        error = f"{LOST}; {reason}"
        self.fail(call, Outcome.FAILED, error, failure(error, cause=cb.RemoteError.RESULT_LOST), now)


def _has_attempts_left(call: Call) -> bool:
    return call.failures + call.header.fields.repetition < call.header.retries


def _result_of_dag(header: Header, first: Result, last: Result) -> Result:
    """Return the result of a DAG call from those of its first and its last sink."""
    if first is last or header.to.address:
        return last
    if not header.is_stored or header.is_continued:
        return first
    return Result(first.answer, True, last.lattice_type, last.stored or last.answer)
