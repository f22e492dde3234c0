"""Refuses new calls that cannot run as they ask, whatever the load. The checks change no call."""

from __future__ import annotations

from typing import Final

from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.states import (
    DONE,
    SENT,
    HandedOver,
)
from ray_sched.core.cloudburst.cloudburst_executors import CloudburstExecutors
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.options import limits_in
from ray_sched.core.lifecycle.pause_gate import PauseGate, paused_error
from ray_sched.core.limits.rules import Rules
from ray_sched.core.scheduling.targets import ResolvedTargets
from ray_sched.core.values.idempotency_keys import CallKeys
from ray_sched.core.values.inputs import Inputs
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    UnknownInputError,
)
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds
from ray_sched.wire.codec import advised

NEEDS_VALUES: Final = pb.Advice(needs_values=True).SerializeToString()


class Validation:
    def __init__(
        self,
        targets: ResolvedTargets,
        cloudburst: CloudburstExecutors,
        rules: Rules,
        gate: PauseGate,
        keys: CallKeys,
        dag_runs: DagRuns,
        inputs: Inputs,
    ) -> None:
        self._targets = targets
        self._plans = targets.plans
        self._cloudburst = cloudburst
        self._rules = rules
        self._gate = gate
        self._keys = keys
        self._dag_runs = dag_runs
        self._inputs = inputs

    def check(self, header: Header, now: float) -> None:
        """Raise RaySchedError if calls with this header must be refused."""
        if self._plans.draining:
            self._plans.check_not_deleted(header)
        if self._cloudburst.are_known:
            self._check_for_cloudburst(header, now)
        if header.is_followed:
            self._check_rules(header)

    def _check_for_cloudburst(self, header: Header, now: float) -> None:
        """Raise BadMessageError if a call would go to Cloudburst executors, and lose a guarantee there.

        Raise UnknownInputError if it can go there only after its client has replaced its futures with values.
        """
        if not header.is_dag:
            kind = kinds.without_nameless(self._targets[header.target].kind)
            self._cloudburst.check_function(header, kind, now)
        elif header.name in self._plans and (header.promise or self._targets[header.target].has_settings):
            self._cloudburst.check_dag(header, self._plans[header.name], now)
        if header.can_send_values and self._lacks_native(header, now):
            raise advised("Cloudburst executors do not support futures as arguments", NEEDS_VALUES)

    def _is_for_cloudburst(self, call: Call, now: float) -> bool:
        """Return whether Cloudburst executors have a pending call, or will get it."""
        if isinstance(call.state, HandedOver):
            return True
        return self._cloudburst.are_known and not call.has_ended and self._lacks_native(call.header, now)

    def _lacks_native(self, header: Header, now: float) -> bool:
        if not header.is_dag:
            return not self._cloudburst.has_native(self._targets[header.target].kind, now)
        plans = filter(None, [self._plans.of(*dag) for dag in header.dags])
        return not all(self._cloudburst.runs_on_native(plan, now) for plan in plans)

    def _check_rules(self, header: Header) -> None:
        """Raise RaySchedError if calls with this header must be refused for their limits, lock or pause."""
        for limit in limits_in(header.options):
            self._rules.limits.named(limit)
        if header.is_ruled and header.is_continued:
            raise InvalidArgumentError("a call with a continuation can have neither a limit nor a lock")
        # An HTTP request would time out during the pause. It may still join a call that has started.
        if self._rules.paused and header.is_kept and header.fields.is_awaited_over_http:
            holder = self._keys.holder(header) if header.key else None
            has_started = holder is not None and self._dag_runs.phase_of(holder) in (SENT, DONE)
            if not has_started and (pauses := self._gate.covering(header)):
                raise paused_error(pauses[0])

    def check_inputs(self, header: Header, inputs: tuple[str, ...], now: float) -> None:
        """Raise RaySchedError unless a call may have the results of these calls as arguments."""
        if len({*inputs}) < len(inputs):
            raise BadMessageError("the inputs of a call must be unique")
        # later calls with this idempotency key could not be compared
        if header.key and not header.fields.hashes:
            raise BadMessageError("a call with inputs and an idempotency key needs CallHeader.hashes")
        if header.is_continued and not header.fields.has_futures:
            raise BadMessageError("a call with inputs and a continuation needs CallHeader.has_futures")
        for name in inputs:
            found = self._inputs.find(name)
            if found is None or found.header.is_step:
                raise UnknownInputError(f"the scheduler does not know the call {name[:100]!r}")
            if header.can_send_values and self._is_for_cloudburst(found, now):
                raise UnknownInputError(
                    f"Cloudburst executors do not report the completion of the call {name!r}"
                )
