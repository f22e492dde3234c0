"""The simulated world: clients, network, scheduler groups and executors."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from functools import partial

from ray_sched.config import Config
from ray_sched.core.calls.dispatch import Dispatched
from ray_sched.core.placement.executor import Address, Status
from ray_sched.reference import CloudburstReference
from ray_sched.serialization.values import to_value
from ray_sched.sim.clock import Clock
from ray_sched.sim.elastic import PERIOD_S, ElasticNodes
from ray_sched.sim.outcome import SimulationResult
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.simulated_executor import Cache, SimulatedExecutor
from ray_sched.sim.simulated_group import Call, SimulatedGroup
from ray_sched.sim.traffic import Arrival, arrivals
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2

SETTLE_S = 1.0
"""Seconds before the first call, in which executors report and groups gossip."""


def simulate(scenario: Scenario, config: Config) -> SimulationResult:
    """Run the scenario with the policy, periods and limits of a configuration. Raises ConfigError."""
    scenario.check()
    return World(scenario, scenario.config(config)).run()


class World:
    """All times are seconds after the moment from which on calls arrive."""

    def __init__(self, scenario: Scenario, config: Config) -> None:
        self._scenario = scenario
        self._config = config
        self._clock = Clock(-SETTLE_S)
        self._network_s = scenario.network_ms / 1e3
        self._rng = random.Random(f"{scenario.seed}/world")
        self._traffic = arrivals(scenario)
        self._calls: dict[int, Arrival] = {}
        self._values: dict[str, cb.Value] = {}
        self._positions = {
            name: position for functions in scenario.function_names for position, name in enumerate(functions)
        }
        dags = {f"d{dag}": _chain(f"d{dag}", names) for dag, names in enumerate(scenario.function_names)}
        self._groups = [
            SimulatedGroup(
                config,
                dags,
                self._clock,
                random.Random(f"{scenario.seed}/picks/{number}"),
            )
            for number in range(scenario.schedulers)
        ]
        for group, dag in zip(itertools.cycle(self._groups), dags.values(), strict=False):
            group.create(dag)
        ips = [f"10.{node // 65536}.{node // 256 % 256}.{node % 256}" for node in range(scenario.nodes)]
        self._caches = {ip: Cache(scenario.cache_keys) for ip in ips}
        self._owners = dict(zip(ips, itertools.cycle(self._groups), strict=False))
        """The group that owns each node."""
        self._executors: dict[Address, SimulatedExecutor] = {}
        for number in range(scenario.executors):
            ip = ips[number // scenario.per_node]
            address = (ip, number % scenario.per_node)
            self._executors[address] = SimulatedExecutor(
                address, self._caches[ip], self._clock, self, reports_load=scenario.reports == "load"
            )
        self._outcome = SimulationResult(self._executors, scenario.warm_up_s, scenario.duration_s)
        self._elastic: ElasticNodes | None = None
        if scenario.node_start_s:
            (group,) = self._groups
            group.expect_executors()
            self._elastic = ElasticNodes(self._executors, group, config, self._clock, scenario.node_start_s)

    def run(self) -> SimulationResult:
        clock, scenario = self._clock, self._scenario
        if self._elastic is None:
            self._pin_functions()
        else:
            clock.every(PERIOD_S, -SETTLE_S, self._elastic.step)
            self._outcome.timeline = self._elastic.timeline
        self._start_periods()
        self._schedule_next_call()
        clock.run(scenario.duration_s)
        busy_s = [group.busy_s - group.backlog_s() for group in self._groups]
        clock.run(scenario.duration_s + scenario.drain_s, lambda: not self._calls)
        self._outcome.finish(len(self._calls), busy_s)
        return self._outcome

    def _pin_functions(self) -> None:
        """Pin the functions in random order. A group's order of candidates follows from this: if it were
        the same for all functions, round-robin would run a whole chain on one executor."""
        rng = random.Random(f"{self._scenario.seed}/pins")
        executors = list(self._executors.values())
        for executor in executors:
            executor.report()
        for function, holders in sorted(self._scenario.holders().items()):
            for number in rng.sample(holders, len(holders)):
                executors[number].pin(function)

    # --- called by executors ---

    def run_time_s(self, number: int, function: str, misses: int) -> float:
        scenario = self._scenario
        service_s = self._calls[number].service_s[self._positions[function]]
        return service_s + (scenario.overhead_ms + misses * scenario.miss_ms) / 1e3

    def send(self, address: Address, kind: str, message: bytes) -> None:
        self._clock.after(self._network_s, self._executors[address].receive, kind, message)

    def send_result(self, number: int) -> None:
        self._clock.after(self._network_s, self._on_result, number)

    def on_report(self, status: Status, load: internal_pb2.ThreadStatus | None) -> None:
        """Send a status to the groups to which the executor reports."""
        cost_s = self._scenario.status_cost_us / 1e6
        for group in self._groups if self._scenario.statuses == "all" else [self._owners[status.ip]]:
            self._clock.after(self._network_s, group.work, cost_s, self._on_status, group, status, load)

    def on_run(self, address: Address, began_s: float, hits: int, misses: int) -> None:
        self._outcome.on_run(address, began_s, self._clock.now, hits, misses)

    # --- clients and groups ---

    def _schedule_next_call(self) -> None:
        call = next(self._traffic, None)
        if call is not None:
            self._clock.at(call.time_s, self._call, call)

    def _call(self, arrival: Arrival) -> None:
        self._schedule_next_call()
        self._outcome.on_arrival(arrival.time_s)
        number = self._outcome.all_arrivals
        self._calls[number] = arrival
        group = self._groups[int(self._rng.random() * len(self._groups))]
        scenario = self._scenario
        cost_us = scenario.call_cost_us + scenario.function_cost_us * len(arrival.service_s)
        message = self._message(number, arrival)
        self._clock.after(self._network_s, group.work, cost_us / 1e6, self._dispatch, group, number, message)

    def _message(self, number: int, arrival: Arrival) -> Call:
        for key in arrival.keys:
            if key not in self._values:
                self._values[key] = to_value(CloudburstReference(key))
        arguments = cb.Arguments(values=[self._values[key] for key in arrival.keys])
        first = self._scenario.function_names[arrival.dag][0]
        if self._scenario.call == "one-shot":
            return cb.FunctionCall(name=first, arguments=arguments, response_key=str(number))
        call = cb.DagCall(name=f"d{arrival.dag}", output_key=str(number))
        if arrival.keys:
            call.function_args[first].CopyFrom(arguments)
        return call

    def _dispatch(self, group: SimulatedGroup, number: int, call: Call) -> None:
        dispatched = group.dispatch(call)
        if dispatched is None:
            self._outcome.on_refusal(self._calls.pop(number).time_s)
        else:
            self._send_all(dispatched)

    def _on_status(
        self, group: SimulatedGroup, status: Status, load: internal_pb2.ThreadStatus | None
    ) -> None:
        for dispatched in group.on_status(status, load):
            self._send_all(dispatched)

    def _send_all(self, dispatched: Dispatched) -> None:
        for executor, kind, message in dispatched[1]:
            self.send(executor.address, kind, message)

    def _on_result(self, number: int) -> None:
        self._outcome.on_result(self._calls.pop(number).time_s, self._clock.now)

    # --- what happens periodically ---

    def _start_periods(self) -> None:
        constants, clock = self._config.constants, self._clock
        for group in self._groups:
            self._every(constants.heartbeat_s, group.on_heartbeat)
            self._every(constants.sync_period_s, partial(self._read_cached_keys, group))
            if len(self._groups) > 1:
                self._every(self._config.gossip.period_s, partial(self._gossip, group))
                clock.at(-SETTLE_S / 2, self._gossip, group)
        for executor in self._executors.values():
            self._every(constants.status_period_s, executor.report_period)
        for second in range(int(self._scenario.duration_s)):
            clock.at(second + 0.5, self._count_overloaded)

    def _every(self, period_s: float, act: Callable[[], None]) -> None:
        """Start at a random moment of the first period: real processes do not start at the same time."""
        self._clock.every(period_s, self._rng.random() * period_s, act)

    def _gossip(self, group: SimulatedGroup) -> None:
        message = group.gossip()
        for peer in self._groups:
            if peer is not group:
                self._clock.after(self._network_s, peer.on_gossip, message)

    def _read_cached_keys(self, group: SimulatedGroup) -> None:
        for ip in sorted(group.table.ips()):
            group.table.cached_keys.set(ip, self._caches[ip].keys())

    def _count_overloaded(self) -> None:
        executors = self._groups[0].table.executors
        overloaded = sum(executor.overloaded for executor in executors.values())
        self._outcome.on_second(self._clock.now, overloaded / max(1, len(executors)))


def _chain(name: str, functions: tuple[str, ...]) -> cb.Dag:
    return cb.Dag(
        name=name,
        functions=[cb.Dag.FunctionReference(name=function) for function in functions],
        connections=[cb.Dag.Link(source=a, sink=b) for a, b in itertools.pairwise(functions)],
    )
