"""The attempts at a call: how one ends, and whether another one follows.

| an attempt ends because | the call |
| --- | --- |
| the function returns | ends with its result |
| the function raises an error of `retry_on` | is repeated, `retries` times |
| it reaches its time limit, and TimeLimitError matches `retry_on` | is repeated, `retries` times |
| the function raises `Retry`, which may name the backoff | is repeated, `retries` times |
| its executor is gone | is repeated, `retries` times |
| memory has run out: it would end the next executor, too | fails |
| it has not started: the executor is busy or stops, or the run was lost | waits again; no attempt counts |

A call is not repeated after it was cancelled, or after its caller has got an item. An attempt at a DAG runs
all of its functions. `core/backoff.py` has the delays between attempts.

A *step* is the call of one function of a DAG.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.core.backoff import retry_delay_s
from ray_sched.core.calls.call import AttemptNotes, Call, Result
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.calls.notices import Notices, StepEnded, ToPlace
from ray_sched.core.calls.states import (
    CANCEL,
    END,
    HOLD,
    IN_QUEUE,
    RELEASE,
    RETRY,
    RETURN,
    SUCCEEDED,
    Delayed,
    Ended,
    NeedsArguments,
    Sent,
)
from ray_sched.core.calls.table import CallTable
from ray_sched.core.catalog.plans import Plans
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.core.cloudburst.cloudburst_executors import SharedArgumentError
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.mode import GroupMode
from ray_sched.core.runs.retry_rule import requested_backoff_s
from ray_sched.core.runs.run_log import CANCELLED
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.stats.call_stats import CallStats
from ray_sched.core.values.arguments import GivenValues
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.results import Results
from ray_sched.errors import NoResourcesError, RaySchedError
from ray_sched.serialization.values import IS_FINAL, failure, remote_error
from ray_sched.wire import answer_forms, blocks
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.calls_pb2 import Outcome
from ray_sched.wire.codec import code_of, parse

NO_EXECUTOR_DELAY_S: Final = 5.0
"""A durable job that finds no executor tries again after this time."""
ARGUMENTS_S: Final = 600.0
"""Time that a running program has to send arguments again. It may be busy, or its computer may sleep."""
NOT_SHARED: Final = "has large arguments that its executor cannot read"
PROGRAM_GONE: Final = f"{NOT_SHARED}, and its client was closed"


class Attempts:
    """Ends attempts and calls. A call that is passed in must be in no queue and in no session."""

    def __init__(
        self,
        mode: GroupMode,
        table: CallTable,
        results: Results,
        given: GivenValues,
        inputs: Inputs,
        delays: Delays,
        dag_runs: DagRuns,
        plans: Plans,
        stats: CallStats,
        notices: Notices,
        rng: Rng,
    ) -> None:
        self._mode = mode
        self._table = table
        self._results = results
        self._given = given
        self._inputs = inputs
        self._delays = delays
        self._dag_runs = dag_runs
        self._plans = plans
        self._stats = stats
        self._notices = notices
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

    def end_as_cancelled(self, call: Call, now: float, *, has_begun: bool = False) -> None:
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
            self.end_as_cancelled(call, now)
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
                self.end_as_cancelled(call, now, has_begun=True)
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

    def give_back(self, call: Call, now: float) -> None:
        """Queue a call again that its executor has not started."""
        self._table.transition([call], RETURN, now, IN_QUEUE)
        if self.is_unwanted(call):
            self.end_as_cancelled(call, now)
        else:
            self._notices.append(ToPlace(call, first=True))

    def has_client(self, call: Call) -> bool:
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
            self._delays.delay(call, now + NO_EXECUTOR_DELAY_S, now)
        else:
            self.fail(call, Outcome.NOT_RUN, str(error), failure(str(error), code_of(error)), now)

    def ask_for_arguments(self, call: Call, now: float, *, into_message: bool = False) -> None:
        """Handle a call whose executor cannot read its large arguments: ask its program to move them."""
        whole = self._dag_runs.whole(call)
        if isinstance(call.state, Sent) and self._given.note_miss(whole, call, now):
            self.give_back(call, now)
            return
        is_moving = not into_message and self._given.move_linked(whole, now)
        if not self.has_client(whole) and not is_moving:
            self._results.keep([whole], now)  # a program that was only out of reach may send it again
            self.fail(call, Outcome.NOT_RUN, PROGRAM_GONE, failure(PROGRAM_GONE), now)
        elif whole.header.caller and not whole.has_ended:
            self._delays.hold(call, HOLD, NeedsArguments(now + ARGUMENTS_S), now)
            self._given.ask_to_move(whole, now, into_message=into_message)
        else:  # a client of 0.2 makes a new call
            answer = failure(NOT_SHARED, cause=cb.RemoteError.NOT_SHARED)
            self.fail(call, Outcome.NOT_RUN, NOT_SHARED, answer, now)

    def fail_without_arguments(self, call: Call, now: float) -> None:
        """End a call that has waited in vain for its large arguments."""
        reason = f"{NOT_SHARED}, and its client process did not resend them"
        self.fail(call, Outcome.NOT_RUN, reason, failure(reason), now)


def _has_attempts_left(call: Call) -> bool:
    return call.failures + call.header.fields.repetition < call.header.retries
