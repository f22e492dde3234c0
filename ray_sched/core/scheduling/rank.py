"""Step 3: which candidate is best, and is it worth waiting for? The policy answers (`ray_sched/policy`)."""

from __future__ import annotations

from functools import partial
from typing import NamedTuple

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.queue import CallQueue, DeferredQueue
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_pool import ExecutorPool
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.deferral import Deferrals, is_final
from ray_sched.core.scheduling.filters import Filters, Free
from ray_sched.core.scheduling.order import Offer
from ray_sched.core.scheduling.policies import Rng, any_reachable
from ray_sched.core.scheduling.policies.guard import GuardedPolicy, Ranking
from ray_sched.core.scheduling.policies.views import ExecutorViews, ReadOnlyCandidates
from ray_sched.core.scheduling.preferences import Preferences, ReadOnlyQueuedCall
from ray_sched.policy.default import LOADED_CODE


class Assignment(NamedTuple):
    """The executor for a call."""

    executor: Executor
    rule: str
    """Why the call goes there."""
    depends_on_inputs: bool = False
    """True if the policy has read the call's inputs."""


class Ranker:
    def __init__(
        self,
        executors: ExecutorTable,
        filters: Filters,
        deferrals: Deferrals,
        preferences: Preferences,
        policy: GuardedPolicy,
        rng: Rng,
    ) -> None:
        self.views = ExecutorViews(executors, waiting_s=deferrals.waiting_s, spare=filters.sizes.spare)
        self._table = executors
        self._filters = filters
        self._deferrals = deferrals
        self._preferences = preferences
        self._health = preferences.health
        self._policy = policy
        self._rng = rng

    def place(self, offer: Offer, function: str, now: float) -> Assignment | None:
        """Return the executor for a call, or defer the call and return None."""
        assignment = self._choose(offer, function, now)
        if assignment is not None and self._health.suspected:
            self._health.on_sent(offer.call.header, assignment.executor, now)
        return assignment

    def _choose(self, offer: Offer, function: str, now: float) -> Assignment | None:
        queue, call, free, preferred = offer.queue, offer.call, offer.free, offer.preferred
        if isinstance(queue, DeferredQueue) and preferred is not None:
            # The policy may have chosen the executor before it became a suspect.
            is_outdated = self._health.suspected and self._health.is_suspect(call.header.name, preferred)
            if not is_outdated or is_final(queue):
                return Assignment(preferred, queue.reason)
        view, ranking = self._ask(offer, function, now)
        for executor in ranking.executors:
            if executor.suspected and isinstance(free, ExecutorPool) and executor in free:
                return Assignment(any_reachable(free, self._rng) or executor, ranking.reason)
            if executor in free or self._filters.takes(executor, queue, call):
                return Assignment(executor, ranking.reason, view.has_read_inputs)
        if self._deferrals.should_wait(queue, call, ranking, now):
            self._deferrals.defer(queue, call, ranking, now)
            return None
        executor = ranking.otherwise or self._default_among(free, view)
        rule = f"fallback from {ranking.reason}" if ranking.reason else "fallback"
        return Assignment(executor, rule, view.has_read_inputs)

    def accepts(self, queue: CallQueue, call: Call, executor: Executor, now: float) -> bool:
        """Return whether a call joins the batch for an executor. If not, the call is deferred."""
        _, ranking = self._ask(Offer(queue, call, [executor]), call.header.name, now)
        if executor in ranking.executors or not self._deferrals.should_wait(queue, call, ranking, now):
            return True
        self._deferrals.defer(queue, call, ranking, now)
        return False

    def _ask(self, offer: Offer, function: str, now: float) -> tuple[ReadOnlyQueuedCall, Ranking]:
        queue, call, free = offer.queue, offer.call, offer.free
        self.views.now = now
        view = ReadOnlyQueuedCall(call, function, queue.kind, self.views, self._preferences)
        if call.header.made_on and (caller := self._filters.caller_for(queue, call)):
            view.caller_on = self.views[caller]
        candidates = ReadOnlyCandidates(
            self.views, free, partial(self._filters.candidates, queue, call, free)
        )
        return view, self._policy.rank(view, candidates, self._rng)

    def _default_among(self, free: Free, view: ReadOnlyQueuedCall) -> Executor:
        return self._policy.rank_by_default(view, ReadOnlyCandidates(self.views, free), self._rng).executors[
            0
        ]

    def obvious(self, kind: str, call: Call) -> tuple[Executor, str] | None:
        """Return the default policy's executor and rule for a call without preferences, if they are obvious.

        This shortcut saves the filters in the usual case, in which the last executor of the function is idle.
        """
        last = self._table.last_executors.get(call.header.name)
        is_idle = last and last.has_capacity and not (last.left_us or last.foreign_runs)
        if last and is_idle and last.kind == kind and self._has_no_preference(kind, call):
            return last, LOADED_CODE
        return None

    def _has_no_preference(self, kind: str, call: Call) -> bool:
        """Return whether the policy would choose by loaded code and load alone."""
        if not self._policy.is_default or call.header.has_preferences:
            return False
        if self._health.suspected and (kind, call.header.name) in self._health.suspected:
            return False
        if call.header.retries and self._preferences.failures_of(call):
            return False
        return len(self._table.nodes[kind]) <= 1 or not (call.inputs or self._preferences.keys_of(call))
