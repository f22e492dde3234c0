"""Lets a call wait for other calls: for the results among its arguments, or in its running function.

A call for which a more deeply nested one waits gets the same depth: see `core/limits/depths.py`.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.states import (
    Held,
    Queued,
    Sent,
)
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.lifecycle.attempts import Attempts
from ray_sched.core.lifecycle.queue_entry import QueueEntry
from ray_sched.core.limits.depths import Depths
from ray_sched.core.limits.rules import Rules
from ray_sched.core.values.inputs import InputError, Inputs
from ray_sched.errors import BadMessageError


class CallDependencies:
    def __init__(
        self,
        max_message_bytes: int,
        inputs: Inputs,
        depths: Depths,
        rules: Rules,
        dag_runs: DagRuns,
        attempts: Attempts,
        entry: QueueEntry,
    ) -> None:
        self._max_message_bytes = max_message_bytes
        self._inputs = inputs
        self.depths = depths
        self._rules = rules
        self._dag_runs = dag_runs
        self._attempts = attempts
        self._entry = entry

    def await_inputs(self, call: Call, now: float) -> bool:
        """Hold a call that lacks inputs, or fail it with one. Return True if all are there instead.

        Raises BadMessageError.
        """
        whole = self._dag_runs.whole(call)
        verdict = self._inputs.check(call, whole, now)
        if isinstance(verdict, InputError):
            self._attempts.fail(call, verdict.kind, verdict.text, verdict.value, now)
            return False
        if not verdict:
            self._deepen_inputs(call, call.header.depth)
        size = len(whole.arguments) + call.input_bytes
        if verdict and size > self._max_message_bytes:
            hint = "raise scheduler.max_message_bytes, or combine the inputs in several steps"
            raise BadMessageError(f"its arguments and inputs have {size} bytes: {hint}")
        return verdict

    def _deepen_inputs(self, call: Call, depth: int) -> None:
        inputs = self._inputs.of.get(call, ()) if depth else ()
        for each in sorted(reversed(inputs), key=lambda each: bool(each.inputs)):  # depth first
            self.depths.require(each, depth)

    def set_depth(self, call: Call, depth: int, now: float) -> None:
        """Raise the depth of a call, and require it of the calls for which this one waits."""
        if (run := self._dag_runs.latest.get(call)) is not None:  # it may outlast its call
            run.depth = max(run.depth, depth)
            for step in reversed(run.steps.values()):
                self.depths.require(step, depth)
        # An executor may return a call that it has.
        if isinstance(call.state, (Queued, Held, Sent)) and call.header.depth < depth:
            self._entry.rewrite(call, call.header.with_depth(depth), call.arguments, now)
            self._deepen_inputs(call, depth)
            self._rules.on_deepened(call)
