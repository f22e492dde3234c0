"""Back-pressure: how many further calls may wait.

Calls count while they wait for executors, inputs, locks or limits. The bounds are the settings
`scheduler.max_waiting_calls` and `scheduler.max_waiting_bytes`, and a function's option `max_waiting`.
"""

from __future__ import annotations

import itertools

from ray_sched.config import Config
from ray_sched.core.calls.call import Header
from ray_sched.core.calls.delays import Delays
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.core.lifecycle.mode import GroupMode
from ray_sched.core.lifecycle.pause_gate import PauseGate
from ray_sched.core.limits.rules import Rules
from ray_sched.core.scheduling.queue_selector import QueueSelector
from ray_sched.core.values.inputs import Inputs
from ray_sched.errors import (
    QueueFullError,
)


class QueueLimits:
    def __init__(
        self,
        config: Config,
        mode: GroupMode,
        waiting: WaitingCalls,
        selector: QueueSelector,
        inputs: Inputs,
        rules: Rules,
        delays: Delays,
        gate: PauseGate,
    ) -> None:
        self._limits = config.scheduler
        self._mode = mode
        self._queued = waiting
        self._selector = selector
        self._inputs = inputs
        self._rules = rules
        self._delays = delays
        self._gate = gate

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

    def error(self, header: Header, accepted: int) -> QueueFullError:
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
