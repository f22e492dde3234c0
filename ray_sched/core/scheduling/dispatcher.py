"""Moves calls into their queues, and from there to executors.

Calls wait in `core/calls/queue.py` until an executor has capacity. `queue_selector.py` chooses a call's
queue, and `_decide` takes a call through the four steps of `core/scheduling`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header
from ray_sched.core.calls.notices import Unsendable
from ray_sched.core.calls.queue import CallQueue, FunctionQueue
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.cloudburst.cloudburst_executors import CloudburstExecutors
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling import release_switch
from ray_sched.core.scheduling.handover import Handover
from ray_sched.core.scheduling.health import ExecutorHealth
from ray_sched.core.scheduling.order import Offer
from ray_sched.core.scheduling.oversized import OversizedCalls
from ray_sched.core.scheduling.paths import LongestPaths
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.scheduling.preferences import Preferences
from ray_sched.core.scheduling.program_processes import ProgramProcesses
from ray_sched.core.scheduling.queue_selector import QueueSelector
from ray_sched.core.scheduling.rank import Assignment
from ray_sched.core.scheduling.run_sender import RunSender
from ray_sched.core.scheduling.scaling import Needed, needed_by_calls
from ray_sched.core.scheduling.shortage import Shortage
from ray_sched.core.scheduling.steps import Steps
from ray_sched.core.scheduling.targets import ResolvedTarget, ResolvedTargets
from ray_sched.errors import RaySchedError

MAX_DECISIONS: Final = 200
"""The most decisions before the Ingress reads its ports again."""


class Dispatcher:
    """Builds the parts that choose queues and executors, and takes calls through them."""

    def __init__(
        self, config: Config, data: CallData, executors: ExecutorTable, policy: GuardedPolicy, rng: Rng
    ) -> None:
        self._executors = executors
        self._inputs = inputs = data.inputs
        self._pacing = data.pacing
        self._notices = data.notices
        self._sessions = data.sessions
        self.processes = ProgramProcesses(config, data.sessions)
        self.sender = sender = RunSender(
            data.table, executors, data.sessions, data.dag_runs, inputs, self.processes
        )
        self.health = health = ExecutorHealth(executors, data)
        self.preferences = Preferences(
            executors, inputs, data.rules, data.dag_runs, health, sender.arguments_of
        )
        self.steps = steps = Steps(config, data, executors, sender, self.preferences, policy, rng)
        self._paths = LongestPaths(data, executors)
        self.waiting = steps.waiting
        self.splitter = steps.splitter
        self.functions = functions = steps.functions
        self.sizes = steps.filters.sizes
        self.oversized = OversizedCalls(executors, self.waiting, self.sizes)
        self._reserves = steps.filters.reserves
        self.targets = ResolvedTargets(data.plans, functions)
        cloudburst = CloudburstExecutors(executors, functions.known.traits, functions.has_settings)
        self.handover = Handover(data, executors, cloudburst, policy, rng)
        self.shortage = Shortage(config, executors, self.waiting, functions, cloudburst)
        self.selector = QueueSelector(
            config, executors, self.waiting, self.targets, cloudburst, self.shortage, self.handover,
            data.dag_runs, data.notices,
        )  # fmt: skip

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        for kind in release_switch.forget_ended(self.waiting, self._executors, self.functions.known):
            self._reserves.pop(kind, None)
        self.handover.forget_ways()
        self.handover.awaited.forget_ended_waits()
        self.health.tick(now)
        self._paths.tick()
        self.steps.tick(now)
        self.processes.tick(now)

    def needed(self, plans: Mapping[str, Plan], now: float) -> Needed:
        """Return how many executors the waiting and running calls can use."""
        return self.oversized.with_sizes(needed_by_calls(self.waiting, self._executors, plans, now))

    def restore(self) -> None:
        """Note what the calls hold that an earlier Ingress has sent."""
        self.sizes.restore(lambda call: self.targets[call.header.target].kind)

    # --- into the queue ---

    def place(
        self,
        calls: Sequence[Call],
        now: float,
        *,
        is_new: bool = False,
        first: bool = False,
        again: bool = False,
        may_send: bool = False,
    ) -> None:
        """Put `Queued` calls with one header into their queue. With `first`, they go to its front.

        With `may_send`, a call with nothing to wait for skips the queue, and goes to the executor that
        `send_waiting` would choose.

        Pass DAG calls, and calls with inputs, one at a time. A DAG call that is placed `again` was meant for
        native executors, and waits until they are back.

        Raises RaySchedError if none of the calls can run, and has then changed nothing. Only a call that
        `is_new`, or a continuation, is refused for a lack of executors.
        """
        call = calls[0]
        header = call.header
        resolved = self.targets[header.target]
        if self._executors.cloudburst and header.to.key:
            self.handover.awaited.expect(call)
        queue: CallQueue | None
        if resolved.plan is None:
            queue = self.selector.for_function(call, resolved, now, is_new=is_new)
        elif (queue := self.selector.for_dag(call, resolved, now, is_new=is_new, again=again)) is None:
            return
        run_us = self._executors.work_us(resolved.functions)
        if not header.depth:  # first, because this may reserve an executor, which then has no capacity
            self._reserves[resolved.kind].note(call.turn, run_us, now)
        if header.size is not None:
            self.sizes.is_active = True
        if may_send and len(calls) == 1 and self._can_skip_queue(header, queue):
            self._send_alone(queue, call, resolved, run_us, now)
            return
        if type(queue) is FunctionQueue:
            if header.is_of_map:  # a batch consists of single calls
                calls = [item for each in calls for item in self.splitter.into_items(each, now)]
        elif call.inputs and self._inputs.large(call):
            queue = self.waiting.lanes[queue.kind].consumers
        self.waiting.add(queue, calls, first)
        if call.inputs or header.is_step:
            self._paths.on_queued(call)

    def _can_skip_queue(self, header: Header, queue: CallQueue) -> object:
        """Return whether a new call may go straight to a native executor, because no other call waits."""
        executors = self._executors
        if self.waiting.count or self._inputs.of or executors.cloudburst:
            return False
        return (
            type(queue) is CallQueue
            and not (header.is_of_map or header.affinity or self.sizes.is_active)
            and executors.with_capacity[queue.kind].available.items
        )

    def _send_alone(
        self, queue: CallQueue, call: Call, resolved: ResolvedTarget, run_us: int, now: float
    ) -> None:
        steps = self.steps
        try:
            if not steps.meter.executors and (obvious := steps.ranker.obvious(queue.kind, call)):
                self.sender.send([call], resolved, *obvious, run_us, now)
                return
            offer = Offer(queue, call, steps.filters.free(queue, call, now))
            if not offer.free:  # the reservation has just moved to the last free executor
                self.waiting.add(queue, [call])
            elif assignment := steps.ranker.place(offer, resolved.functions[0], now):
                self.sender.send([call], resolved, assignment.executor, assignment.rule, run_us, now)
                steps.on_sent_alone(call, resolved.functions[0], assignment.executor, now)
        except RaySchedError as error:
            self._notices.append(Unsendable(call, error))

    # --- out of the queue ---

    def due_at(self) -> float:
        """Return when a waiting call may be sent, even if no event comes."""
        due_at = min(self.steps.order.batch_due_at, self.sizes.due_at)
        for heap in self._executors.ahead, self.steps.deferrals.timers:
            if heap and heap[0][0] < due_at:
                due_at = heap[0][0]
        return due_at

    def send_waiting(self, now: float) -> bool:
        """Send waiting calls to the executors that have capacity. Return whether there may be more."""
        if self.functions.known.has_other_kinds:
            self._follow_releases(now)
        if self._executors.ahead:
            self._executors.look_ahead(now, self._has_next_call)
        if self.steps.deferrals.timers:
            self.steps.deferrals.wake(now)
        decisions = 0
        while decisions < MAX_DECISIONS and self.waiting.count and self._decide(now):
            decisions += 1
        return decisions == MAX_DECISIONS

    def _has_next_call(self, executor: Executor) -> bool:
        """Return whether a busy executor may get a waiting call ahead of time.

        With few calls, one might wait there while another executor is idle. A call with a size needs an idle
        executor, so it could not compete. And the running call may have a successor that goes first.
        """
        if self.sizes.is_active or self.waiting.count <= len(self._executors.reporting[executor.kind]):
            return False
        session = self._sessions.by_address.get(executor.address)
        highest = max(self.waiting.lanes[executor.kind].any.shares.priorities, default=0)
        return session is None or all([call.header.priority <= highest for call in session.calls.values()])

    def _decide(self, now: float) -> bool:
        """Send one message, or defer one call. Return False if no executor can take any call."""
        steps = self.steps
        offer = steps.order.next(now)  # 1. order, and 2. filter: the first call that has free candidates
        if offer is None:
            return False
        if self._inputs.of or self._paths.heaps:
            offer = self._on_longest_path(offer, now)
        try:
            is_producer = self._is_producer(offer, now)
            if resolved := self._prepare(offer, is_producer, now):
                assignment = steps.ranker.place(offer, resolved.functions[0], now)  # 3. rank
                if self.sizes.reservations:
                    self.sizes.on_turn(offer.call, offer.queue.kind)
                if assignment is not None:
                    run_us = self._expected_us(offer.call, resolved, assignment.executor, is_producer)
                    calls = steps.batcher.take(offer, assignment, run_us, now, alone=is_producer)  # 4. batch
                    self._send(calls, offer, assignment, resolved, run_us, now)
        except RaySchedError as error:
            self.waiting.remove(offer.call)
            self._notices.append(Unsendable(offer.call, error))
        return True

    def _on_longest_path(self, offer: Offer, now: float) -> Offer:
        queue, call = offer.queue, self._paths.instead_of(offer.call, now)
        if call is offer.call or not (free := self.steps.filters.free(queue, call, now)):
            return offer
        queue.line_of(offer.call).account.give_turn_to(queue.line_of(call).account)
        queue.put_first(call)
        return Offer(queue, call, free, mode=offer.mode)

    def _follow_releases(self, now: float) -> None:
        self.functions.known.has_other_kinds = False
        for call in release_switch.take_misplaced(self.waiting, self.functions.known):
            try:
                self.place([call], now, again=True)
            except RaySchedError as error:
                self._notices.append(Unsendable(call, error))

    def _is_producer(self, offer: Offer, now: float) -> bool:
        return self._pacing.needs_check(offer.call, now) and type(offer.queue.home) is not FunctionQueue

    def _prepare(self, offer: Offer, is_producer: bool, now: float) -> ResolvedTarget | None:
        """Return the resolved target of the next call; None if the call has left its queue instead."""
        call = offer.call
        if is_producer and self._pacing.hold(call, self.waiting, now):
            return None
        resolved = self.targets[call.header.target]
        if call.header.is_dag and (resolved.kind != offer.queue.kind or not resolved.is_usual):
            self.waiting.remove(call)  # the DAG or a function was replaced
            self.place([call], now)
            return None
        if call.count > 1:
            self.steps.batcher.separate(offer, now)
        return resolved

    def _expected_us(
        self, call: Call, resolved: ResolvedTarget, executor: Executor, is_producer: bool
    ) -> int:
        """Return the run time in microseconds that a call counts for in its executor's load.

        A producer of large results (`pacing.py`) counts for the executor's whole capacity. Otherwise many
        would be sent before the first result shows a backlog.

        So does a call on an executor where its function has just failed. Otherwise that executor could fail
        many short calls before it is a suspect.
        """
        run_us = self._executors.work_us(resolved.functions)
        if is_producer or self.health.is_in_doubt(call.header.name, executor):
            return max(run_us, self._executors.capacity_us(executor))
        return run_us

    def _send(
        self,
        calls: list[Call],
        offer: Offer,
        assignment: Assignment,
        resolved: ResolvedTarget,
        run_us: int,
        now: float,
    ) -> None:
        queue, executor = offer.queue, assignment.executor
        if executor.reports:
            is_batch = self.functions.batch_size(queue) > 0
            self.sender.send(calls, resolved, executor, assignment.rule, run_us, now, is_batch=is_batch)
            self.steps.on_sent(calls, offer, resolved.functions[0], executor, run_us, now)
        elif type(queue.home) is FunctionQueue or self.selector.cloudburst.may_run(calls[0], queue.kind, now):
            self.handover.send_call(calls[0], executor, now)
            queue.shares.of(calls[0]).on_used(run_us)  # it reports no times, so the estimate stays
        else:  # native executors have joined since the call was queued
            self.place(calls, now)
