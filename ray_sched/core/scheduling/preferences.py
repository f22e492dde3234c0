"""Collects what a policy knows of a call: where its inputs and its state are, and where it has failed.

These facts are only hints. They are bounded, and a restarted Ingress learns them again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from ray_sched import policy
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.states import Sent
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.limits.rules import Rules
from ray_sched.core.scheduling.health import ExecutorHealth
from ray_sched.core.scheduling.policies.views import ExecutorViews, ReadOnlyCall
from ray_sched.core.values.inputs import Inputs
from ray_sched.core.values.references import input_keys
from ray_sched.wire import blocks

MAX_FAILED_CALLS: Final = 100_000
MAX_FAILURES: Final = 8
"""How many of a call's latest failures are remembered."""
MAX_HOLDERS: Final = 8


class Preferences:
    """The placement hints of calls. `arguments_of` returns the serialized arguments of a call."""

    def __init__(
        self,
        executors: ExecutorTable,
        inputs: Inputs,
        rules: Rules,
        dag_runs: DagRuns,
        health: ExecutorHealth,
        arguments_of: Callable[[Call], bytes],
    ) -> None:
        self.health = health
        self._table = executors
        self._inputs = inputs
        self._rules = rules
        self._dag_runs = dag_runs
        self._arguments_of = arguments_of
        self._failures = BoundedDict[str, tuple[Address, ...]](MAX_FAILED_CALLS)
        """By the id of the call, because a job leaves the table during a long backoff."""

    def keys_of(self, call: Call) -> tuple[str, ...]:
        """Return the names of a call's inputs that go through the caches of nodes."""
        keys = input_keys(call.header, self._arguments_of(call))
        return (*keys, *self._inputs.stored_keys(call)) if call.inputs else keys

    def results_of(self, call: Call) -> list[policy.Input]:
        """Return a call's large results.

        One fetch serves all calls that wait for a result. If their work takes longer than the fetch, another
        node should help, so the call counts only its share of the fetch.
        """
        inputs, run_s = [], self._table.run_us.get(call.header.name, 0) / 1e6
        for blob in self._inputs.large(call):
            miss_s = self._table.cached_keys.fetch_s(blob.size)
            readers = blob.call.holders.get(Holder.CALL, 1)
            if (readers - 1) * run_s > miss_s * len(blob.machines):
                miss_s /= readers
            inputs.append(policy.Input(blob.name, (*blob.machines,), miss_s))
        return inputs

    def failures_of(self, call: Call) -> tuple[Address, ...]:
        whole = self._dag_runs.whole(call)
        return self._failures.get(whole.id, ()) if whole.failures else ()

    def warm_on(self, call: Call, kind: str) -> Sequence[Address]:
        if call.header.affinity:
            return self._table.affinities.executors_of(kind, call.header.affinity)
        last = self._rules.executor_of(call) if call.header.lock else None
        return () if last is None else (last,)

    def loaded_on(self, call: Call, function: str) -> list[Executor]:
        last, pinned = self._table.last_executors.get(call.header.name), self._table.functions.get(function)
        holders = [] if pinned is None else pinned.available.items[:MAX_HOLDERS]
        return holders if last is None else [last, *holders]

    def are_alike(self, one: Call, compares_inputs: bool, other: Call) -> bool:
        """Return whether a policy would choose the same executors for two calls with equal options."""
        if one.header.retries and self.failures_of(one) != self.failures_of(other):
            return False
        if not compares_inputs:
            return True
        if (one.inputs or other.inputs) and self._inputs.large(one) != self._inputs.large(other):
            return False
        return self.keys_of(one) == self.keys_of(other)

    def has_mixed_items(self, block: Call, kind: str) -> bool:
        """Return whether the items of a block may prefer different nodes."""
        if len(self._table.nodes[kind]) == 1 or len(keys := self.keys_of(block)) <= 1:
            return False
        return keys != input_keys(block.header, blocks.items_in(block.arguments)[0])

    def on_failed(self, call: Call) -> None:
        """Note that a call has failed on the executor that has it."""
        if call.header.retries and isinstance(call.state, Sent):
            failures = *self.failures_of(call), call.state.executor
            self._failures[self._dag_runs.whole(call).id] = failures[-MAX_FAILURES:]

    def note_inputs(self, calls: Iterable[Call], function: str, executor: Executor, now: float) -> None:
        """Note that a node is going to cache the inputs of these calls."""
        if len(self._table.nodes[executor.kind]) > 1:
            for call in calls:
                for key in self.keys_of(call):
                    self._table.cached_keys.on_sent(executor.ip, key, function, now)


class ReadOnlyQueuedCall(ReadOnlyCall):
    """The view of a queued call. It works out each fact only when the policy reads it."""

    __slots__ = ("_kind", "_preferences")
    can_wait = True

    def __init__(
        self, call: Call, function: str, kind: str, views: ExecutorViews, preferences: Preferences
    ) -> None:
        super().__init__(call, function, views)
        self._kind = kind
        self._preferences = preferences

    def _find_inputs(self) -> list[policy.Input]:
        stored = self._stored(self._preferences.keys_of(self._call))
        return stored + self._preferences.results_of(self._call) if self._call.inputs else stored

    @property
    def failed_on(self) -> Sequence[policy.ExecutorView]:
        return [*map(self._views.at, self._preferences.failures_of(self._call))]

    @property
    def fails_by_itself(self) -> bool:
        health, failures = self._preferences.health, self._preferences.failures_of(self._call)
        return not all(health.may_be_broken(self._kind, self._call.header.name, each) for each in failures)

    @property
    def suspects(self) -> Mapping[policy.ExecutorView, policy.Suspicion]:
        health, views = self._preferences.health, self._views
        if not health.suspected:
            return {}
        found = health.suspects(self._kind, self._call.header, views.now)
        return {views[executor]: suspicion for executor, suspicion in found}

    @property
    def warm_on(self) -> Sequence[policy.ExecutorView]:
        return [*map(self._views.at, self._preferences.warm_on(self._call, self._kind))]

    @property
    def loaded_on(self) -> Sequence[policy.ExecutorView]:
        return [*map(self._views.__getitem__, self._preferences.loaded_on(self._call, self._function))]
