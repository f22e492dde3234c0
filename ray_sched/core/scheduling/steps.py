"""Creates the four scheduling steps (order, filters, rank, batch), and reports each sent call to them."""

from __future__ import annotations

from collections.abc import Callable
from itertools import groupby
from operator import attrgetter
from typing import Final

from ray_sched.config import Config
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, count_of
from ray_sched.core.calls.queue import WaitingCalls
from ray_sched.core.executors.executor import Executor
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.scheduling.batch import Batcher
from ray_sched.core.scheduling.blocks import BlockSplitter
from ray_sched.core.scheduling.deferral import Deferrals
from ray_sched.core.scheduling.filters import Filters
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.core.scheduling.meter import Charge, Meter
from ray_sched.core.scheduling.order import CallOrder, Offer
from ray_sched.core.scheduling.policies import Rng
from ray_sched.core.scheduling.policies.guard import GuardedPolicy
from ray_sched.core.scheduling.preferences import Preferences
from ray_sched.core.scheduling.rank import Ranker
from ray_sched.core.scheduling.run_sender import RunSender

_origin_of: Final = attrgetter("header", "turn")


class Steps:
    def __init__(
        self,
        config: Config,
        data: CallData,
        executors: ExecutorTable,
        sender: RunSender,
        preferences: Preferences,
        policy: GuardedPolicy,
        rng: Rng,
    ) -> None:
        self.waiting = waiting = WaitingCalls()
        self.splitter = splitter = BlockSplitter(data.table, waiting, data.sessions)
        self.functions = functions = FunctionQueues(config, waiting, executors)
        self.filters = filters = Filters(config, data, executors, waiting, functions)
        self.deferrals = deferrals = Deferrals(executors, waiting, functions, filters)
        preferences.health.on_chance = deferrals.review_health
        self.order = CallOrder(waiting, functions, filters, deferrals)
        self.ranker = ranker = Ranker(executors, filters, deferrals, preferences, policy, rng)
        self.batcher = Batcher(
            config, executors, waiting, splitter, functions, ranker, preferences, sender.bytes_of
        )
        self.meter = Meter(waiting, executors, data.sessions, filters.sizes)
        self._executors = executors
        self._preferences = preferences

    def on_sent(
        self, calls: list[Call], offer: Offer, function: str, executor: Executor, run_us: int, now: float
    ) -> None:
        """Note where the inputs and the state of queued calls are now, and begin to measure the calls."""
        charges = []
        if calls[0].header.size is not None:
            self.filters.sizes.on_sent(calls, executor.address, executor.kind)
        self._preferences.note_inputs(calls, function, executor, now)
        for _, (*alike,) in groupby(calls, _origin_of):  # only a batch has several
            call, runs = alike[0], count_of(alike)
            measure = self._note_affinity(call, function, executor) if call.header.affinity else None
            charge = Charge(offer.queue.shares.of(call), runs, runs * run_us, measure)
            if call.header.size is not None:  # the batcher has charged for one executor
                charge.charged_us = round(runs * run_us * self.meter.weight_at(executor))
                charge.account.add(charge.charged_us - runs * run_us)
            charges.append(charge)
        self.meter.on_sent(executor, charges, now)

    def _note_affinity(self, call: Call, function: str, executor: Executor) -> Callable[[float], None]:
        """Record where a call's affinity value runs. Return a callback for the call's measured run time."""
        table, kind, value = self._executors, executor.kind, call.header.affinity
        before = table.affinities.executors_of(kind, value)
        table.affinities.on_sent(kind, value, executor.address, len(table.reporting[kind]))
        is_new = executor.address not in before
        if is_new:
            self.deferrals.recall(value, filter(None, map(table.executors.get, before)))
        return table.affinities.timer_for(function, is_new=is_new)

    def on_sent_alone(self, call: Call, function: str, executor: Executor, now: float) -> None:
        """Note a call that has skipped the queue.

        Its client's fair share is not charged, since none waited.
        """
        self._preferences.note_inputs([call], function, executor, now)
        if executor in self.meter.executors:
            self.meter.on_sent(executor, [], now)

    def tick(self, now: float) -> None:
        """Do what is due at each heartbeat."""
        for reserve in self.filters.reserves.values():
            reserve.age(now)
        for kind in {queue.kind: None for queue in self.waiting.unplaced}:
            self.filters.reserves[kind].should_move = True  # the policy may insist on the reserved executor
        self.deferrals.tick(now)
        for lane in self.waiting.lanes.values():
            lane.any.shares.forget_idle()
        self.meter.tick(now)
        self._executors.cached_keys.expire(now)
        self.ranker.views.clear()  # some executors may have been removed
