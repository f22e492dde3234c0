"""The attempts at a call: when it waits, when it is repeated, and how it ends.

| an attempt ends because | the call |
| --- | --- |
| the function returns | is DONE |
| the function raises an error of `retry_on`, or reaches its time limit | is repeated, `retries` times |
| its executor is gone | is repeated, `retries` times |
| memory has run out: it would end the next executor, too | fails |
| it has not started: the executor is busy or stops, or the run was lost | waits again; no attempt counts |

A call is not repeated after it was cancelled, or after its caller has got an item. An attempt at a DAG runs
all of its functions. The pauses between attempts grow from 0.1 s to 10 s, those of a job to an hour, and each
varies by up to a half.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.calls import original_messages
from ray_sched.core.calls.call import (
    ARGUMENTS,
    DONE,
    HELD,
    PAUSE,
    QUEUED,
    SENT,
    STEPS,
    Call,
    Header,
    header_of,
)
from ray_sched.core.calls.destination import LONG_CALL_S
from ray_sched.core.calls.dispatch import Dispatcher
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.handed_over import HandedOver
from ray_sched.core.calls.inputs import InputError, Inputs
from ray_sched.core.calls.results import Results
from ray_sched.core.calls.sessions import ExecutorSession, Sessions
from ray_sched.core.calls.steps import DagRun
from ray_sched.core.calls.table import (
    CANCEL,
    END,
    EXPAND,
    FORGET,
    FORGOTTEN,
    HOLD,
    RELEASE,
    RETRY,
    RETURN,
    CallTable,
)
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.executing.run_log import CANCELLED
from ray_sched.core.placement.executor import Address
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.original_executors import SharedArgumentError
from ray_sched.core.placement.rules import Rules
from ray_sched.core.policies import Policy, Rng
from ray_sched.core.stats.call_counts import CallCounts
from ray_sched.errors import (
    BadMessageError,
    NoResourcesError,
    RaySchedError,
)
from ray_sched.serialization.values import failure
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import code_of, parse

FIRST_PAUSE_S: Final = 0.1
LONGEST_PAUSE_S: Final = 10.0
LONGEST_JOB_PAUSE_S: Final = 3600.0
NO_EXECUTOR_PAUSE_S: Final = 5.0
"""A durable job that finds no executor tries again after this time."""
STOPS: Final = "did not start before the group was stopped"
ARGUMENTS_S: Final = 600.0
"""Time that a client has to send arguments again. It may be busy, or have ended."""
IS_FINAL: Final = cb.Value(error=cb.RemoteError(is_final=True)).SerializeToString()
NOT_SHARED: Final = "has arguments in shared memory that its executor cannot read"


def pause_s(failures: int, rng: Rng, longest_s: float = LONGEST_PAUSE_S) -> float:
    """Return the pause after so many failed attempts."""
    return _pause_s(failures, longest_s, rng.random())


def longest_job_pause_s(failures: int) -> float:
    return _pause_s(failures, LONGEST_JOB_PAUSE_S, 1.0)


def _pause_s(failures: int, longest_s: float, chance: float) -> float:
    usual_s = min(FIRST_PAUSE_S * 2.0 ** min(failures - 1, 20), longest_s)
    return min(usual_s * (0.5 + chance), LONGEST_JOB_PAUSE_S)


def _value_of_dag(header: Header, first: Call, last: Call) -> Any:
    """Return the `Call.value` of a DAG call from the steps of its first and last sink."""
    if first is last or header.to.address:
        return last.value
    if not header.is_stored or header.is_continued:
        return first.value
    _, lattice_type, stored = last.parts
    return first.answer, lattice_type, stored or last.answer


class Attempts:
    """Base class of `CallOwner`: its parts, and the transitions that its events cause.

    `nonce` is a random number of 63 bits for each process. `unix_offset_s` is the Unix time minus the
    monotonic time, in which all other times are.
    """

    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        policy: Policy,
        rng: Rng,
        nonce: int,
        unix_offset_s: float,
    ) -> None:
        self.table = table = CallTable(config.constants.remembered)
        self.effects = effects = Effects()
        self.sessions = Sessions(config, effects, unix_offset_s)
        self.results = Results(config, table, effects, nonce + 1)
        self.handed_over = HandedOver(table, self.results, effects, config.scheduler.silent_call_timeout_s)
        self.blobs = self.results.blobs
        self.sessions.on_ended = self._on_session_ended
        self.rules = Rules(table, self._deepen)
        self.inputs = Inputs(table, self.blobs, self.find, self.results.release)
        self.dispatcher = Dispatcher(
            config, self, table, executors, self.sessions, self.inputs, effects, policy, rng
        )
        self.counts = CallCounts()
        self.timers: list[tuple[float, int, Call]] = []
        """A heap of the HELD calls that wait for a time."""
        self.is_durable = bool(config.kvs.path)
        """Whether jobs outlive the group."""
        self.is_draining = False
        self.recall: Callable[[str], Call | None] = lambda name: None
        """Brings a call back into the table by its id or key."""
        self.longest_timer_s = math.inf
        """A job with a longer pause gets no timer: the `Ledger` lets it go on."""
        self._limits = config.scheduler
        self._executors = executors
        self._rng = rng
        self._nonce = nonce
        self._serials = itertools.count(nonce >> 32)
        self._dag_runs: dict[str, DagRun] = {}

    def find(self, name: str) -> Call | None:
        """Return the call with this id, or the latest one with this key."""
        return self.table.calls.get(name) or self.results.keys.latest.get(name) or self.recall(name)

    def state_of(self, call: Call) -> str:
        """Return the state as callers see it: a DAG with branches counts as SENT once a step was."""
        run = self._dag_run_for(call)
        if run is None:
            return call.state
        return SENT if any([step.state in (SENT, DONE) for step in run.steps.values()]) else QUEUED

    def _session_of(self, call: Call) -> ExecutorSession | None:
        return (
            self.sessions.by_address.get(call.detail[0][0]) if call.state == SENT and call.detail[1] else None
        )

    def _on_process_ended(self, session: ExecutorSession, now: float) -> None:
        while session.lingering:
            self.rules.stop_lingering(session.lingering.pop(), now)

    def _on_session_ended(self, session: ExecutorSession, now: float) -> None:
        self._on_process_ended(session, now)
        self.blobs.on_executor_gone(session, now)

    # --- transitions ---

    def preferred(self, call: Call) -> Address | None:
        return self.rules.executor_of(call)

    def on_handed_over(self, call: Call, now: float) -> None:
        self.handed_over.add(call, now)
        self.inputs.on_over([call], now)

    def on_unsendable(self, call: Call, error: RaySchedError, now: float) -> None:
        """End a call that is in no queue, and cannot be sent."""
        if isinstance(error, SharedArgumentError):
            self._ask_for_arguments(call, now)
        elif (
            type(error) is NoResourcesError
            and self.is_durable
            and call.header.options.detached
            and not self.is_draining
        ):
            self.pause(call, now + NO_EXECUTOR_PAUSE_S, now)
        else:
            self._fail(call, pb.Outcome.NOT_RUN, str(error), failure(str(error), code_of(error)), now)

    def _place(
        self,
        calls: Sequence[Call],
        now: float,
        *,
        first: bool = False,
        again: bool = True,
        has_begun: bool = False,
    ) -> None:
        if self.is_draining and not has_begun and not self._may_start(calls[0].header):
            for call in calls:
                self._turn_away(call, now)
            return
        try:
            self.dispatcher.place(calls, now, first=first, again=again)
        except RaySchedError as error:
            for call in calls:
                self.on_unsendable(call, error, now)

    def admit(self, call: Call, now: float, *, first: bool = False) -> None:
        """Let a call that is in no queue wait: for its inputs, its lock and its limit, and for an
        executor."""
        try:
            self.rules.join(call, lambda each: self.inputs.take(each) if each.inputs else (), now)
            if not self._has_inputs(call, now):
                return
            self.inputs.forget(call)
            if call.header.is_ruled:
                self.rules.hold(call, now)
                return
        except RaySchedError as error:
            self.on_unsendable(call, error, now)
            return
        if call.state == HELD:
            self.table.transition([call], RELEASE, now)
        self._place([call], now, first=first)

    def _has_inputs(self, call: Call, now: float) -> bool:
        """If not, the call is HELD or has ended. Raises BadMessageError."""
        whole = self.whole(call)
        if not whole.inputs or whole.state in (DONE, FORGOTTEN):
            return True
        verdict = self.inputs.check(call, whole, now)
        if isinstance(verdict, InputError):
            self._fail(call, pb.Outcome.FAILED, *verdict, now)
        elif verdict and (size := len(whole.arguments) + call.input_bytes) > self._limits.max_message_bytes:
            hint = "raise scheduler.max_message_bytes, or combine the inputs in several steps"
            raise BadMessageError(f"its arguments and inputs have {size} bytes: {hint}")
        return verdict is True

    def _deepen(self, call: Call, depth: int, now: float) -> None:
        deeper = header_of(call.header.raw + pb.CallHeader(depth=depth).SerializeToString())
        self._rewrite(call, deeper, call.arguments, now)

    def _rewrite(self, call: Call, header: Header, arguments: bytes, now: float) -> None:
        """Give an open call a header that may belong in another queue."""
        is_queued = call.queue is not None
        self.dispatcher.waiting.remove(call, for_good=True)
        self.table.rewrite(call, header, arguments, now)
        if is_queued:
            self._place([call], now)

    def _release(self, call: Call, now: float) -> None:
        self.admit(call, now, first=bool(call.failures) or not call.header.is_job)

    def _deliver(self, calls: list[Call], now: float) -> None:
        if self.inputs.is_used:
            self.inputs.on_over(calls, now)
        self.results.deliver(calls, now)

    def _hold(self, call: Call, event: str, detail: tuple[Any, ...], now: float) -> None:
        self.table.transition([call], event, now, detail)
        if not self.is_far(call):
            heapq.heappush(self.timers, (detail[1], next(self._serials), call))

    def pause(self, call: Call, until: float, now: float) -> None:
        """Let a call that is in no queue wait for a time. No attempt counts."""
        error = call.detail[2:] if call.state == HELD and call.detail[0] == PAUSE else ()
        self._hold(call, HOLD, (PAUSE, until, *error), now)

    def is_far(self, call: Call) -> bool:
        """Return whether a job has a pause that is too long for a timer. It stays in memory if it holds
        inputs, or a place in a lock."""
        is_paused = call.state == HELD and call.detail[0] == PAUSE and call.header.is_job
        is_paused = is_paused and not call.inputs and not (call.header.lock and call.failures)
        return is_paused and call.detail[1] - call.events[1] > self.longest_timer_s

    def take_back(self, call: Call, until: float, now: float) -> None:
        """Let a call pause whose run was never sent, unless it has left that run."""
        if (session := self._session_of(call)) is not None:
            del session.calls[call.value]
            self.pause(call, until, now)
            if CANCEL in call.marks or (call.header.is_step and self.dag_run_of(call).has_failed):
                self._cancel(call, pb.Cancellation.WAITING, now)

    def interrupt(self, call: Call, kind: int, error: str, value: bytes, now: float) -> None:
        """End an attempt at an open call, or its wait. Only a call that is not QUEUED may be repeated."""
        run = self._dag_run_for(call)
        self.dispatcher.waiting.remove(call)
        if (session := self._session_of(call)) is not None:
            del session.calls[call.value]
        self._fail(call, kind, error, value, now)
        if run is not None:
            self._stop(run, pb.Cancellation.WAITING, now)

    def _ask_for_arguments(self, call: Call, now: float) -> None:
        whole = self.whole(call)
        header = whole.header
        if call.state == SENT and header.fields.has_replaced_files:  # it was sent before they came
            self._return(call, now)
        elif header.caller and whole.state != DONE:
            self._hold(call, HOLD, (ARGUMENTS, now + ARGUMENTS_S), now)
            self.results.callers.answer(
                (header.caller, header.reply_to), [whole.id], [answer_forms.RESEND], now
            )
        else:  # a client of 0.2 makes a new call
            self._fail(
                call,
                pb.Outcome.NOT_RUN,
                NOT_SHARED,
                failure(NOT_SHARED, cause=cb.RemoteError.NOT_SHARED),
                now,
            )

    def _fail(self, call: Call, kind: int, error: str, value: bytes, now: float) -> None:
        """An attempt has ended with an error. Repeat the call, or end it."""
        header = call.header
        if kind == pb.Outcome.MAY_RETRY and not header.is_step:
            if call.failures + header.fields.repetition < header.options.retries and not call.marks:
                longest_s = LONGEST_JOB_PAUSE_S if header.is_job else LONGEST_PAUSE_S
                due = now + pause_s(call.failures + 1, self._rng, longest_s)
                self._hold(call, RETRY, (PAUSE, due, error), now)
                return
            kind = pb.Outcome.FAILED
        if call.failures and header.is_kept:  # after a hand-over, its client may read this from the store
            value += IS_FINAL
        is_long = not header.is_step and now - (call.sent_at() or now) >= LONG_CALL_S
        self._end(call, kind, error, (value, 0, b"") if is_long else value, now)

    def _end(self, call: Call, kind: int, error: str, value: Any, now: float) -> None:
        header = call.header
        if kind == pb.Outcome.DONE and header.is_continued and not header.is_step:
            self._continue(call, value if type(value) is bytes else value[0], now)
            return
        self.table.transition([call], END, now, (kind, error), [value])
        if header.is_step:
            self.inputs.on_over([call], now)
            self._on_step_ended(call, now)
            return
        if answer_forms.is_blob(call.answer):
            self.results.add_blob(call, self.inputs.of.get(call, ()), now)
        self._deliver([call], now)

    def _continue(self, call: Call, result: bytes, now: float) -> None:
        """Let a call go on as the DAG of its continuation."""
        continuation = call.header.fields.continuation
        plan = self.dispatcher.plans.get(continuation.name)
        self.table.transition([call], RETURN if call.state == SENT else RELEASE, now)
        try:
            following = original_messages.continued(call.header, continuation, parse(cb.Value, result), plan)
        except RaySchedError as error:
            self.on_unsendable(call, error, now)
            return
        self.table.rewrite(call, *following, now)
        if CANCEL in call.marks:
            self._cancel(call, pb.Cancellation.WAITING, now)
        else:
            self._place([call], now, first=True, has_begun=True)

    def _cancel(self, call: Call, scope: pb.Cancellation.Scope, now: float) -> bool:
        state, run = self.state_of(call), self._dag_run_for(call)
        if state == DONE or (state == SENT and scope == pb.Cancellation.WAITING):
            return False
        if call.state == SENT:
            if (session := self._session_of(call)) is not None:  # original executors cannot stop a call
                self.results.release(self.results.keys.remove(call), now)
                self.table.transition([call], CANCEL, now, scope)
                self.sessions.cancel(session, call.value, scope)
            return False
        reason = f"{CANCELLED} while it ran" if state == SENT else f"{CANCELLED} before it started"
        self.dispatcher.waiting.remove(call)
        self._end(call, pb.Outcome.CANCELLED, reason, failure(reason, cause=cb.RemoteError.CANCELLED), now)
        if run is not None:
            self._stop(run, scope, now)
        return state != SENT

    def _return(self, call: Call, now: float) -> None:
        """Let a call wait again that has not started."""
        self.table.transition([call], RETURN, now)
        if CANCEL in call.marks or (call.header.is_step and self.dag_run_of(call).has_failed):
            self._cancel(call, pb.Cancellation.WAITING, now)
        else:
            self._place([call], now, first=True)

    def _may_start(self, header: Header) -> bool:
        """While the group drains. A durable job can wait, even if a function has made it."""
        return header.is_step or (header.depth > 0 and not (header.is_job and self.is_durable))

    def _turn_away(self, call: Call, now: float) -> None:
        """Keep a waiting job from starting. End any other waiting call."""
        if not call.header.is_job:
            self.interrupt(call, pb.Outcome.NOT_RUN, STOPS, failure(STOPS, cb.NO_RESOURCES), now)
        elif (run := self._dag_run_for(call)) is not None or call.state == QUEUED:
            self.dispatcher.waiting.remove(call)
            self.table.transition([call], HOLD, now, (PAUSE, now))
            if run is not None:
                self._stop(run, pb.Cancellation.WAITING, now)

    # --- DAGs with branches ---

    def dag_run_of(self, step: Call) -> DagRun:
        return self._dag_runs[step.id.rsplit("/", 2)[0]]

    def whole(self, call: Call) -> Call:
        """Return the DAG call of a step, and any other call as it is."""
        return self.dag_run_of(call).call if call.header.is_step else call

    def steps_of(self, call: Call) -> list[Call]:
        """Return the steps of the present attempt at a DAG with branches."""
        run = self._dag_run_for(call)
        return [] if run is None else [*run.steps.values()]

    def _dag_run_for(self, call: Call) -> DagRun | None:
        is_running = call.state == HELD and call.detail[0] == STEPS
        return self._dag_runs[f"{call.id}/{call.detail[1]}"] if is_running else None

    def expand(self, call: Call, plan: Plan, now: float) -> None:
        """Begin an attempt at a DAG with branches. Raises BadMessageError."""
        serial = next(self._serials)
        run = DagRun(call, plan, serial)
        self._dag_runs[run.name] = run
        self.rules.linger(call)
        self.table.transition([call], EXPAND, now, (STEPS, serial, plan.raw))
        self.dispatcher.arrivals.on_dag(plan.name, plan.names, now)
        self._begin_steps(run, None, now)

    def _begin_steps(self, run: DagRun, after: Call | None, now: float) -> None:
        steps: list[Call] = []
        for id, position in [*run.ready(after)]:
            steps += self.table.add(run.header_of(position, now), [id], [b""], now, run.call.turn)
            run.add(steps[-1])
        for step in steps:
            if step.state == QUEUED:  # else the one before it could not be placed
                self._place([step], now)

    def _on_step_ended(self, step: Call, now: float) -> None:
        run, (kind, error) = self.dag_run_of(step), step.detail
        run.on_ended(step)
        is_current = self._dag_run_for(run.call) is run
        if kind not in (pb.Outcome.DONE, pb.Outcome.INVALID):
            if is_current:
                self._fail(run.call, kind, error, step.answer, now)
            self._stop(run, pb.Cancellation.WAITING, now)
        elif not run.has_failed:
            is_sink = kind == pb.Outcome.DONE and not step.header.fields.step.has_next
            if is_current and is_sink:
                self._on_sink_ended(run, step, now)
            self._begin_steps(run, step, now)
            if not run.open and self._dag_run_for(run.call) is run:
                reason = f"function {run.without_result()!r} gave no result that counts"
                self._fail(run.call, pb.Outcome.MAY_RETRY, reason, failure(reason), now)
        if not run.open and self._dag_runs.pop(run.name, None) is not None:
            self.table.transition([*run.steps.values()], FORGET, now)
            self.rules.stop_lingering(run.call, now)

    def _on_sink_ended(self, run: DagRun, step: Call, now: float) -> None:
        call, first = run.call, run.first_sink
        if run.is_complete:
            self._end(call, pb.Outcome.DONE, "", _value_of_dag(call.header, first, step), now)
        elif not call.header.is_continued:
            is_due = not run.is_answered and not run.needs_files
            run.is_answered |= is_due
            self.results.deliver_sink(call, step, first.answer if is_due else None, now)

    def _stop(self, run: DagRun, scope: pb.Cancellation.Scope, now: float) -> None:
        """Begin no further steps, and cancel the open ones."""
        if not run.has_failed:
            run.has_failed = True
            for step in [*run.steps.values()]:
                if step.state in (QUEUED, HELD, SENT):
                    self._cancel(step, scope, now)
