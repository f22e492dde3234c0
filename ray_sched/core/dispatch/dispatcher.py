"""Moves calls into their queues, and from there to executors.

Calls wait in `core/calls/queue.py` until an executor has capacity. `queue_router.py` chooses a call's queue,
and `selection.py` chooses the next call and its executor. Consecutive calls with one header are sent in one
message, as many as fit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.notices import Notices, Unsendable
from ray_sched.core.calls.queue import CallQueue, FunctionQueue, WaitingCalls
from ray_sched.core.cloudburst.handover import Handover
from ray_sched.core.dispatch.blocks import BlockSplitter
from ray_sched.core.dispatch.pacing import Pacing
from ray_sched.core.dispatch.queue_router import QueueRouter
from ray_sched.core.dispatch.routes import Route
from ray_sched.core.dispatch.run_sender import RunSender
from ray_sched.core.dispatch.selection import ExecutorSelector
from ray_sched.core.placement import release_switch
from ray_sched.core.placement.executor import Executor
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.errors import RaySchedError

MAX_RUNS_AT_ONCE: Final = 200
"""The most messages that are sent before the Ingress reads its ports again."""


class Dispatcher:
    def __init__(
        self,
        executors: ExecutorTable,
        waiting: WaitingCalls,
        splitter: BlockSplitter,
        router: QueueRouter,
        selector: ExecutorSelector,
        pacing: Pacing,
        sender: RunSender,
        handover: Handover,
        notices: Notices,
    ) -> None:
        self.waiting = waiting
        self.splitter = splitter
        self.routes = router.routes
        self.functions = selector.functions
        self.displaced = selector.displaced
        self._executors = executors
        self._router = router
        self._selector = selector
        self._pacing = pacing
        self._sender = sender
        self._handover = handover
        self._notices = notices

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        for kind in release_switch.forget_ended(self.waiting, self._executors, self.functions.known):
            self._selector.reserves.pop(kind, None)
        for reserve in self._selector.reserves.values():
            reserve.age(now)
        self._handover.forget_ways()
        self.displaced.review(now)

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
        route = self.routes[header.target]
        queue: CallQueue | None
        if route.plan is None:
            queue = self._router.route_function(call, route, now, is_new=is_new)
        elif (queue := self._router.route_dag(call, route, now, is_new=is_new, again=again)) is None:
            return
        run_us = self._selector.work_us(route.functions)
        if not header.depth:  # first, because this may reserve an executor, which then has no capacity
            self._selector.reserves[route.kind].note(call.turn, run_us, now)
        if may_send and len(calls) == 1 and self._selector.can_skip_queue(header, queue):
            self._send_alone(queue, call, route, run_us, now)
            return
        # A nested call blocks an executor, so it does not wait for the machine that has its inputs.
        if call.inputs and not header.depth and type(queue) is not FunctionQueue:
            queue = self._selector.near_data.queue_for(call, queue)
        if header.is_of_map and type(queue) is FunctionQueue:  # a batch consists of single calls
            calls = [item for each in calls for item in self.splitter.into_items(each, now)]
        self.waiting.add(queue, calls, first)

    def _send_alone(self, queue: CallQueue, call: Call, route: Route, run_us: int, now: float) -> None:
        try:
            request = self._selector.request_of(call, route, queue.kind)
            executor = self._selector.choose(queue, call, request, run_us, now)
            assert executor is not None
            self._sender.send([call], route, executor, run_us, now)
        except RaySchedError as error:
            self._notices.append(Unsendable(call, error))

    # --- out of the queue ---

    def send_waiting(self, now: float) -> bool:
        """Send waiting calls to the executors that have capacity. Return whether there may be more."""
        if self.functions.known.has_other_kinds:
            self._follow_releases(now)
        if self._executors.ahead:
            self._executors.look_ahead(now, self.waiting.count)
        if self._executors.restricted and now >= self.displaced.due_at:
            self.displaced.review(now)
        for _ in range(MAX_RUNS_AT_ONCE):
            found = self._selector.next_call(now)
            # Functions with batches or state have queues of their own, which take turns with the others.
            if self.waiting.by_function and self._send_of_function(found and found[1], now):
                continue
            if found is None:
                return False
            queue, call, executor = found
            try:
                if not self._send(queue, call, executor, now):  # then that call must not delay those queues
                    return bool(self.waiting.by_function) and self._send_of_function(None, now)
            except RaySchedError as error:
                self.waiting.remove(call)
                self._notices.append(Unsendable(call, error))
        return True

    def _follow_releases(self, now: float) -> None:
        self.functions.known.has_other_kinds = False
        for call in release_switch.take_misplaced(self.waiting, self.functions.known):
            try:
                self.place([call], now, again=True)
            except RaySchedError as error:
                self._notices.append(Unsendable(call, error))

    def _send(self, queue: CallQueue, call: Call, executor: Executor | None, now: float) -> bool:
        """Send a call, and those behind it that fit. Return False if the policy refuses all executors."""
        is_producer = self._pacing.needs_check(call, now)
        if is_producer and self._pacing.hold(call, self.waiting, now):
            return True
        route = self.routes[call.header.target]
        if call.header.is_dag and (route.kind != queue.kind or not route.is_usual):
            self.waiting.remove(call)  # the DAG or a function was replaced
            self.place([call], now)
            return True
        run_us = self._selector.work_us(route.functions)
        request = self._selector.request_of(call, route, queue.kind)
        executor = executor or self._selector.choose(queue, call, request, run_us, now)
        if executor is None:
            return False
        if not executor.reports:
            self._hand_over(queue, call, executor, now)
            return True
        # The executor was chosen for the data of this call, and may not suit the calls behind it.
        follows_data = request.references or (call.inputs and queue not in self.waiting.lanes[queue.kind])
        most = 1
        if is_producer:  # a producer fills the executor, or a slow round trip would let many pass unchecked
            run_us = max(run_us, self._executors.capacity_us(executor))
        elif self.waiting.count > 1 and not follows_data:
            most = self._selector.most_for(executor, call.header, run_us)
            self.splitter.shorten(call, most, now)
        self._sender.send(self.waiting.take(queue, call, most), route, executor, run_us, now)
        return True

    def _hand_over(self, queue: CallQueue, call: Call, executor: Executor, now: float) -> None:
        """Send a call to a Cloudburst executor, which takes no blocks."""
        self.splitter.shorten(call, 1, now)
        self.waiting.take(queue, call, 1)
        if self._router.cloudburst.may_run(call, queue.kind, now):
            self._handover.send_call(call, executor, now)
        else:  # native executors have joined since the call was queued
            self.place([call], now)

    def _send_of_function(self, other: Call | None, now: float) -> bool:
        """Send calls of a function with batches or state, unless it is the turn of the `other` call."""
        if (taken := self.functions.take(other, now)) is None:
            return False
        call = taken.calls[0]
        if taken.executor.takes_runs:
            route = self.routes[call.header.target]
            run_us = self._executors.usual_us(call.header.name)
            self._sender.send(taken.calls, route, taken.executor, run_us, now, is_batch=taken.is_batch)
            return True
        try:
            self._handover.send_call(call, taken.executor, now)
        except RaySchedError as error:
            self._notices.append(Unsendable(call, error))
        return True
