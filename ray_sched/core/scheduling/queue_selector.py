"""Decides which queue a call waits in, and how a DAG call runs.

`core/cloudburst/cloudburst_executors.py` says which calls may go to Cloudburst executors. For functions with
batches or state see `core/scheduling/function_queues.py`.

A *step* is the call of one function of a DAG. A *chain* is a DAG without branches, which one executor can run
as a whole.
"""

from __future__ import annotations

from typing import Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.notices import Notices, ToDelay
from ray_sched.core.calls.queue import CallQueue, WaitingCalls
from ray_sched.core.catalog.registry import check_receivers
from ray_sched.core.cloudburst.cloudburst_executors import CloudburstExecutors
from ray_sched.core.dag_runs import DagRuns
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S, ExecutorTable
from ray_sched.core.scheduling.handover import Handover, given_to_functions
from ray_sched.core.scheduling.shortage import NO_PIN, Shortage
from ray_sched.core.scheduling.targets import ResolvedTarget, ResolvedTargets
from ray_sched.errors import NoResourcesError
from ray_sched.wire import kinds

PIN_DELAY_S: Final = 0.25
"""Time after which a DAG call looks again where its functions are pinned."""


class QueueSelector:
    def __init__(
        self,
        config: Config,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        targets: ResolvedTargets,
        cloudburst: CloudburstExecutors,
        shortage: Shortage,
        handover: Handover,
        dag_runs: DagRuns,
        notices: Notices,
    ) -> None:
        self.targets = targets
        self.cloudburst = cloudburst
        self._configured_kinds = tuple(config.kinds)
        self._executors = executors
        self._waiting = waiting
        self._shortage = shortage
        self._handover = handover
        self._dag_runs = dag_runs
        self._notices = notices

    def has_capacity(self, header: Header, now: float) -> bool:
        """Return whether a new call would not have to wait."""
        if header.is_dag and header.name not in self.targets.plans:
            return True  # it is refused
        resolved = self.targets[header.target]
        if resolved.plan is not None and not self.cloudburst.runs_on_native(resolved.plan, now):
            return True  # it is handed over at once
        pools = self._executors.with_capacity[resolved.kind], self._executors.free[resolved.kind]
        is_first = not any(queue.count or queue.deferred for queue in self._waiting.lanes[resolved.kind])
        is_first &= not any(key.function == header.name for key in self._waiting.by_function)
        return is_first and any(pool.available.items for pool in pools)

    # --- functions ---

    def for_function(self, call: Call, resolved: ResolvedTarget, now: float, *, is_new: bool) -> CallQueue:
        """Return the queue for the call of a function. Raises RaySchedError to refuse the call."""
        header = call.header
        kind = resolved.kind
        if kind not in self._configured_kinds:  # a release, which may depend on the client
            kind = self.targets.queues.known.release_of_call(header.target, call.id, self._configured_kinds)
        queue: CallQueue
        if not resolved.is_usual:
            queue = self.targets.queues.queue_for(call, kind)
        elif self.cloudburst.unloadable and self._is_unloadable(call, resolved):
            queue = self.targets.queues.queue_for_cloudburst(header.name, kind)
        elif header.is_step or (self._executors.cloudburst and not self.cloudburst.may_run(call, kind, now)):
            queue = self._waiting.lanes[kind].native
        else:  # without Cloudburst executors, all clients take turns in one queue
            queue = self._waiting.lanes[kind].any
        if is_new and not header.depth and not self._executors.with_capacity[kind].available.items:
            self._shortage.check_may_wait(queue, header.name, now)
        return queue

    def _is_unloadable(self, call: Call, resolved: ResolvedTarget) -> bool:
        is_same_code = self.cloudburst.unloadable.get(call.header.name) == resolved.codes
        return is_same_code and self.cloudburst.may_stand_in(call, resolved.kind)

    def leave_to_cloudburst(self, call: Call) -> bool:
        """Note that native executors cannot load a call's function. Return False if no others can run it."""
        if call.header.is_dag:
            return False
        resolved = self.targets[call.header.target]
        if not resolved.is_usual or not self.cloudburst.may_stand_in(call, resolved.kind):
            return False
        self.cloudburst.unloadable[call.header.name] = resolved.codes
        return True

    # --- DAGs ---

    def for_dag(
        self, call: Call, resolved: ResolvedTarget, now: float, *, is_new: bool, again: bool
    ) -> CallQueue | None:
        """Start a DAG call in the first of these ways that applies. Raises RaySchedError to refuse it.

        1. Hand it over to the Cloudburst executors that hold its functions.
        2. Delay it while a function has no usable pin, because the pin decides between the other ways.
        3. Return a queue, if one native executor can run the whole chain. The other ways return None.
        4. Begin its steps.
        """
        plan = resolved.plan
        assert plan is not None
        if not call.header.is_cloudburst:  # Cloudburst itself ignores arguments for unknown functions
            check_receivers(
                plan.name,
                plan.names,
                given_to_functions(call.arguments),
                is_strict=is_new and bool(call.header.reply_to),
            )
        is_for_cloudburst = not resolved.has_settings and self.cloudburst.should_get_dag(
            call, plan, again, now
        )
        try:
            if is_for_cloudburst and self._handover.send_dag(plan, call, now):
                return None
        except NoResourcesError:
            # A call that has waited cannot be refused any more, and a departed executor's pins move, too.
            if is_new or not 0 < now - call.came_at < NO_EXECUTOR_S:
                raise
            self._notices.append(ToDelay(call, now + PIN_DELAY_S, "its functions to be pinned on executors"))
            return None
        restarting = (
            self.cloudburst.in_restart(plan) if is_for_cloudburst or not self._executors.native else ""
        )
        if name := restarting or self.cloudburst.without_native_pin(plan):
            # An executor that drains may take long. The time limit begins when it has exited.
            since = max(call.came_at, self._executors.lost_at.get(name, now)) if restarting else call.came_at
            if now - since >= NO_EXECUTOR_S:
                why = "its executor exited, and it was not pinned on another one" if restarting else NO_PIN
                raise NoResourcesError(f"no executor can run {name!r} of DAG {plan.name!r}: {why}")
            self._notices.append(ToDelay(call, now + PIN_DELAY_S, f"{name!r} to be pinned on an executor"))
            return None
        # Pinned functions take their calls in order, so the latest call's result stays at a chosen store key.
        if resolved.is_usual and not (resolved.has_cloudburst_functions and call.header.to.key):
            return self._waiting.lanes[resolved.kind].native
        for kind in plan.kinds[1:] if is_new else ():  # or its first functions would run in vain
            if not self._executors.reporting[kind] and not self._executors.may_come(kind, now):
                raise NoResourcesError(f"no {kinds.noun(kind)} is available: {self._executors.to_add[kind]}")
        self._dag_runs.begin(call, plan, now)
        return None
