"""Decides which new calls are refused: those that cannot run as they ask, and those that may not wait.

For back-pressure, calls count while they wait for executors, inputs, locks or limits. The bounds are the
settings `scheduler.max_waiting_calls` and `scheduler.max_waiting_bytes`, and a function's option
`max_waiting`. The checks change no call.
"""

from __future__ import annotations

import itertools
from typing import Final

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header, Size
from ray_sched.core.calls.states import (
    DONE,
    SENT,
    HandedOver,
)
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.lifecycle.mode import GroupMode
from ray_sched.core.lifecycle.options import limits_in
from ray_sched.core.lifecycle.pause_gate import PauseGate, paused_error
from ray_sched.core.scheduling.dispatcher import Dispatcher
from ray_sched.errors import (
    BadMessageError,
    InvalidArgumentError,
    QueueFullError,
    UnknownInputError,
)
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import kinds
from ray_sched.wire.codec import advised

NEEDS_VALUES: Final = pb.Advice(needs_values=True).SerializeToString()


class Validation:
    def __init__(
        self, config: Config, data: CallData, dispatcher: Dispatcher, mode: GroupMode, gate: PauseGate
    ) -> None:
        self._limits = config.scheduler
        self._plans = data.plans
        self._rules = data.rules
        self._keys = data.results.keys
        self._dag_runs = data.dag_runs
        self._inputs = data.inputs
        self._delays = data.delays
        self._targets = dispatcher.targets
        self._oversized = dispatcher.oversized
        self._queued = dispatcher.waiting
        self._selector = dispatcher.selector
        self._cloudburst = dispatcher.selector.cloudburst
        self._mode = mode
        self._gate = gate

    def check(self, header: Header, now: float) -> None:
        """Raise RaySchedError if calls with this header must be refused."""
        if self._plans.draining:
            self._plans.check_not_deleted(header)
        if self._cloudburst.addresses:
            self._check_for_cloudburst(header, now)
        if header.is_followed:
            self._check_rules(header)
        if header.size is not None or header.is_dag:
            self._check_sizes(header, now)

    def _check_sizes(self, header: Header, now: float) -> None:
        """Raise NoResourcesError if the call, or a function of its DAG, fits no node."""
        if not header.is_dag and header.size is not None:
            self._oversized.check(header.name, header.size, self._targets[header.target].kind, now)
        elif (plan := self._plans.get(header.name)) and (plan.has_sizes or header.size):
            for function, options in ((each, header.options) for each in plan.dag.functions):
                size = Size(function.num_cpus or options.num_cpus, function.memory or options.memory)
                self._oversized.check(function.name, size, kinds.of_function(function), now)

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
        return (
            bool(self._cloudburst.addresses) and not call.has_ended and self._lacks_native(call.header, now)
        )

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

    # --- back-pressure ---

    def fitting(self, header: Header, arguments: list[bytes], now: float, *, is_held: bool) -> int:
        """Return how many of these new calls fit. `is_held` says that they cannot be sent at once."""
        if (
            header.is_delayed
            and self._delays.first_attempt_at(header, now) - now > self._delays.longest_timer_s
        ):
            return len(arguments)  # such jobs are shelved, and need no memory yet
        if self._mode.waits_for_store(header):
            return 0
        if header.depth:  # its caller blocks an executor, so a refusal would not reduce the load
            return len(arguments)
        if header.max_waiting and not (arguments := arguments[: self._capacity_of_function(header)]):
            return 0
        free_calls = self._limits.max_waiting_calls
        free_bytes = self._limits.max_waiting_bytes
        if self._queued.count or self._inputs.waiting or self._rules.waiting:
            free_calls -= self._waiting_calls()
            free_bytes -= self._waiting_bytes()
        if len(arguments) <= free_calls and sum(map(len, arguments)) <= free_bytes:
            return len(arguments)
        sizes = itertools.accumulate(map(len, arguments[: max(0, free_calls)]))
        fitting = sum(total <= free_bytes for total in sizes)
        if fitting or is_held or self._gate.covering(header):
            return fitting
        return int(self._selector.has_capacity(header, now))  # a call that need not wait always fits

    def _capacity_of_function(self, header: Header) -> int:
        """Return how many further calls `max_waiting` allows. Those that wait for inputs do not count."""
        own = header.is_dag, header.name
        queued = sum(number for key, number in self._queued.number.items() if key[:2] == own)
        return max(0, header.max_waiting - queued - self._rules.number.get(own, 0))

    def full_error(self, header: Header, accepted: int) -> QueueFullError:
        """Return why a call does not fit. `accepted` is how many calls of its batch did fit."""
        if self._mode.waits_for_store(header):
            return QueueFullError(
                "the store is not responding, and too many results are waiting to be written: try again later"
            )
        if header.max_waiting and self._capacity_of_function(header) <= accepted:
            name = header.name.partition(GENERATED_MARK)[0]
            return QueueFullError(
                f"{header.max_waiting} calls of {name!r} are already queued (max_waiting): try again later"
            )
        return QueueFullError(
            f"the queue is full: {self._waiting_calls()} calls of {self._waiting_bytes()} bytes are waiting "
            "for executors; try again later, or raise scheduler.max_waiting_calls or "
            "scheduler.max_waiting_bytes"
        )

    def _waiting_calls(self) -> int:
        return self._queued.count + len(self._inputs.waiting) + len(self._rules.waiting)

    def _waiting_bytes(self) -> int:
        return self._queued.bytes + self._inputs.bytes + self._rules.bytes
