"""A simulated scheduler group: the real owner of calls, and what a group does periodically.

Its single thread handles one message after the other. Each takes as long as the scenario says, and delays the
next.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from ray_sched.config import Config
from ray_sched.core.calls.call import Header
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.catalog.peers import dags_in, locations_in, status_message
from ray_sched.core.executors.executor import Status
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.lifecycle.owner import CallOwner
from ray_sched.core.scheduling.policies import load_policy
from ray_sched.sim.clock import Clock
from ray_sched.sim.simulated_executor import Surroundings
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from ray_sched.wire.kinds import CPU
from ray_sched.wire.ports import MAX_THREADS

CLIENT: Final = "client"
"""The id and the address of the simulated client."""


class SimulatedGroup:
    """A simulated group. `stored_dags` are the DAGs in the key-value store, by name."""

    def __init__(
        self,
        config: Config,
        stored_dags: Mapping[str, cb.Dag],
        clock: Clock,
        world: Surroundings,
        rng: random.Random,
    ) -> None:
        self.busy_s = 0.0
        """How long the thread has worked, and will work on the messages that are waiting."""
        self._clock = clock
        self._world = world
        self._stored_dags = stored_dags
        self._free_at_s, self._wakes_at_s = 0.0, math.inf
        self.table = ExecutorTable(config, places_calls=True)
        self.policy = load_policy(config.policy)
        self._owner = CallOwner(config, self.table, self.policy, rng, rng.getrandbits(32), 1e9)
        self._plans = self._owner.plans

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
        return self._owner.dispatcher.waiting.count

    def needed(self) -> int:
        """Return how many executors the calls can use."""
        return self._owner.dispatcher.needed(self._plans, self._clock.now).get(CPU, 0)

    def submit(self, header: Header, id: str, arguments: bytes, inputs: Sequence[str] = ()) -> None:
        pending = [
            each for each in inputs if self._owner.find(each)
        ]  # a client has the results of the others
        if self._owner.submit(header, [id], [arguments], self._clock.now, b"", [pending] if pending else ()):
            self._world.send_answer(id, b"refused")
        self._flush()

    def on_status(self, status: Status, load: internal_pb2.ThreadStatus | None) -> None:
        self.table.on_status(status, self._clock.now)
        if load is not None:
            self._owner.on_status(status.address, load, self._clock.now)
        self._flush()

    def _flush(self) -> None:
        """Send the calls for which there is capacity, and the answers. Nothing is stored."""
        now, effects = self._clock.now, self._owner.effects
        self._owner.release_due(now)
        while self._owner.send_waiting(now):
            pass
        for address, message, message_type in effects.to_executors:
            self._world.send(address, message_type, message)
        for executor, port, message in effects.to_cloudburst:
            self._world.send(executor.address, port, message)
        callers = self._owner.results.callers
        callers.flush(now)
        for _, (_, body) in effects.to_callers:
            answers = pb.Answers.FromString(body)
            for id, answer in zip(answers.ids, answers.values, strict=True):
                self._world.send_answer(id, answer)
            receipt = pb.Receipt(received=answers.number, seen=answers.number)
            callers.confirm(
                pb.Confirmation(caller=CLIENT, reply_to=CLIENT, stream=answers.stream, receipt=receipt), now
            )
        for done in (effects.to_executors, effects.to_cloudburst, effects.to_callers, effects.writes):
            done.clear()
        self._owner.table.records.clear()
        due_at = self._owner.due_at()
        if due_at < math.inf and not now < self._wakes_at_s <= due_at:
            self._wakes_at_s = due_at
            self._clock.at(self._wakes_at_s, self._flush)

    def gossip(self) -> internal_pb2.SchedulerStatus:
        """Return the message to the other groups."""
        dags = {name: plan.names for name, plan in self._plans.items()}
        return status_message(dags, self.table.locations(), MAX_THREADS)

    def on_gossip(self, message: internal_pb2.SchedulerStatus, sender: str) -> None:
        self.table.merge_locations(locations_in(message), self._clock.now, sender)
        for name in dags_in(message):
            if name not in self._plans:
                self.create(self._stored_dags[name])

    def on_heartbeat(self) -> None:
        now = self._clock.now
        self.table.age(now)
        self.table.remove_silent(now)
        self._owner.tick(now)
        self._owner.handed_over.expire(now, lambda address: False)
        self._owner.stats.arrivals.take()
        self._flush()
