"""A cluster that grows and shrinks: the real decisions about executors, and simulated nodes.

Ray places executors on nodes with capacity, and its autoscaler starts nodes for the others. It stops a node
that was empty for `NODE_IDLE_S`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.executors.executor import Address
from ray_sched.core.scheduling.scaling import Placed, Scaling
from ray_sched.sim.clock import Clock
from ray_sched.sim.simulated_executor import SimulatedExecutor
from ray_sched.sim.simulated_group import SimulatedGroup
from ray_sched.wire.kinds import CPU

PERIOD_S: Final = 1.0
EXECUTOR_START_S: Final = 1.5
NODE_IDLE_S: Final = 60.0


class Moment(NamedTuple):
    """What the timeline of a simulation has for each second."""

    time_s: float
    wanted: int
    present: int
    """Executors that run."""
    nodes: int
    """Nodes that run or start."""
    waiting: int
    """Calls that wait."""


class ElasticNodes:
    def __init__(
        self,
        executors: Mapping[Address, SimulatedExecutor],
        group: SimulatedGroup,
        config: Config,
        clock: Clock,
        node_start_s: float,
    ) -> None:
        """No executor runs at the beginning."""
        self.timeline: list[Moment] = []
        self._executors = executors
        self._group = group
        self._clock = clock
        self._node_start_s = node_start_s
        self._limits = config.executor
        self._scaling = Scaling(CPU, config.executor.idle_timeout_s)
        self._pending = 0
        """Executors for which no node has capacity."""
        self._nodes: dict[str, float] = {}
        """The nodes that run or start, and when each was needed last. It runs from `_ready_at` on."""
        self._ready_at: dict[str, float] = {}
        self._names = {f"{ip}:{tid}": (ip, tid) for ip, tid in executors}
        for executor in executors.values():
            executor.is_there = False
        self._starting: set[Address] = set()
        group.table.to_add[CPU] = ""  # calls wait while no executor runs, because one will start

    def step(self) -> None:
        """Decide and carry out, as a group does each second."""
        now = self._clock.now
        placed = {
            name: Placed(node=address[0], idle_s=self._executors[address].idle_s(now))
            for name, address in self._names.items()
            if address in self._starting or self._executors[address].is_there
        }
        placed |= {f"pending {number}": Placed() for number in range(self._pending)}
        most = min(self._limits.max_count or math.inf, len(self._executors))
        least = min(self._limits.min_count, most)
        change = self._scaling.change(self._group.needed(), placed, now, least=int(least), most=most)
        self._pending += change.start - len(change.withdraw)
        for name in change.leave:
            self._executors[self._names[name]].set_there(False)
        self._place(now)
        present = sum(executor.is_there for executor in self._executors.values())
        self.timeline.append(Moment(now, change.wanted, present, len(self._nodes), self._group.waiting))

    def _place(self, now: float) -> None:
        for address in self._names.values():
            ready_at = self._ready_at.get(address[0], math.inf)
            if self._pending and ready_at <= now and self._is_free(address):
                self._pending -= 1
                self._starting.add(address)
                self._clock.after(EXECUTOR_START_S, self._join, address)
        self._start_nodes(now)
        for ip, needed_at in list(self._nodes.items()):
            if any(not self._is_free(address) for address in self._on(ip)) or self._ready_at[ip] > now:
                self._nodes[ip] = now
            elif now - needed_at >= NODE_IDLE_S:
                del self._nodes[ip], self._ready_at[ip]

    def _start_nodes(self, now: float) -> None:
        """Start further nodes if the starting ones have too little capacity for the pending executors."""
        missing = self._pending - sum(len(self._on(ip)) for ip, at in self._ready_at.items() if at > now)
        for ip in dict.fromkeys(ip for ip, _ in self._executors):
            if missing > 0 and ip not in self._nodes:
                self._nodes[ip], self._ready_at[ip] = now, now + self._node_start_s
                missing -= len(self._on(ip))

    def _on(self, ip: str) -> Sequence[Address]:
        return [address for address in self._executors if address[0] == ip]

    def _is_free(self, address: Address) -> bool:
        return address not in self._starting and not self._executors[address].is_there

    def _join(self, address: Address) -> None:
        self._starting.discard(address)
        self._executors[address].set_there(True)
