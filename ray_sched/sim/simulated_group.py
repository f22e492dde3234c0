"""A simulated scheduler group: the real table and dispatcher, and what a group does periodically.

Its single thread handles one message after the other. Each takes as long as the scenario says, and delays the
next.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from ray_sched.config import Config
from ray_sched.core.calls.dispatch import Dispatched, Dispatcher
from ray_sched.core.catalog.dag_plans import Plan, plan_of
from ray_sched.core.catalog.peers import dags_in, locations_in, status_message
from ray_sched.core.placement.executor import Status
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.scaling import needed_by_calls
from ray_sched.core.policies import load_policy
from ray_sched.core.stats.arrivals import Arrivals
from ray_sched.errors import RaySchedError, RefusedError
from ray_sched.sim.clock import Clock
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from ray_sched.wire.kinds import CPU
from ray_sched.wire.ports import MAX_THREADS

Call = cb.FunctionCall | cb.DagCall


class SimulatedGroup:
    """`stored_dags` are the DAGs in the key-value store, by name."""

    def __init__(
        self, config: Config, stored_dags: Mapping[str, cb.Dag], clock: Clock, rng: random.Random
    ) -> None:
        self.busy_s = 0.0
        """How long the thread has worked, and will work on the messages that are waiting."""
        self._clock = clock
        self._stored_dags = stored_dags
        self._free_at_s = 0.0
        self.table = ExecutorTable(config)
        self._arrivals = Arrivals()
        self._plans: dict[str, Plan] = {}
        self._dispatcher = Dispatcher(
            self.table,
            self._plans,
            load_policy(config.policy),
            rng,
            self._arrivals,
            refuses_when_overloaded=config.policy.overload == "refuse",
            ingress=rng.getrandbits(32),
        )

    def create(self, dag: cb.Dag) -> None:
        self._plans[dag.name] = plan_of(dag)

    def work(self, cost_s: float, act: Callable[..., None], *arguments: Any) -> None:
        """Call `act` when the thread has handled earlier messages and then this one, which takes `cost_s`."""
        self._free_at_s = max(self._free_at_s, self._clock.now) + cost_s
        self.busy_s += cost_s
        self._clock.at(self._free_at_s, act, *arguments)

    def backlog_s(self) -> float:
        """Return how long the thread will work on the messages that are waiting."""
        return max(0.0, self._free_at_s - self._clock.now)

    @property
    def waiting(self) -> int:
        """The number of calls that wait."""
        return self._dispatcher.waiting.count

    def needed(self) -> int:
        """Return how many executors the calls can use."""
        return needed_by_calls(self._dispatcher.waiting, self.table, self._plans, self._clock.now).get(CPU, 0)

    def expect_executors(self) -> None:
        """Let calls wait while no executor runs: one will start."""
        self._dispatcher.to_add[CPU] = ""

    def dispatch(self, call: Call) -> Dispatched | None:
        """Send a call to executors, or queue it. Returns None if it is refused."""
        now = self._clock.now
        try:
            if isinstance(call, cb.DagCall):
                return self._dispatcher.place_dag(call, now, now)
            return self._dispatcher.place(call, now)
        except RefusedError:
            return None

    def on_status(self, status: Status, load: internal_pb2.ThreadStatus | None) -> Iterator[Dispatched]:
        """Handle a status. Yields the queued calls that can now be sent."""
        now = self._clock.now
        self.table.on_status(status, now)
        if load is not None:
            self._dispatcher.on_load(status.address, load, now)
        while (found := self._dispatcher.next_waiting(now)) is not None:
            assert not isinstance(found[1], RaySchedError), found[1]
            yield found[1]

    def gossip(self) -> internal_pb2.SchedulerStatus:
        """Return the message to the other groups."""
        dags = {name: plan.names for name, plan in self._plans.items()}
        return status_message(dags, self.table.locations(), MAX_THREADS)

    def on_gossip(self, message: internal_pb2.SchedulerStatus) -> None:
        self.table.merge_locations(locations_in(message), self._clock.now)
        for name in dags_in(message):
            if name not in self._plans:
                self._plans[name] = plan_of(self._stored_dags[name])

    def on_heartbeat(self) -> None:
        now = self._clock.now
        self.table.age(now)
        self.table.remove_silent(now)
        self._arrivals.take()
