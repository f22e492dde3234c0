"""The simulated world: clients, network, scheduler groups and executors."""

from __future__ import annotations

import itertools
import random
from collections.abc import Callable
from functools import cache, partial

from ray_sched.config import Config
from ray_sched.core.calls.call import Header, header_of
from ray_sched.core.executors.executor import Address, Status
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import to_value
from ray_sched.sim.clock import Clock
from ray_sched.sim.elastic import PERIOD_S, ElasticNodes
from ray_sched.sim.outcome import SimulationResult
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.simulated_executor import Cache, SimulatedExecutor
from ray_sched.sim.simulated_group import CLIENT, SimulatedGroup
from ray_sched.sim.traffic import Arrival, arrivals
from ray_sched.wire import answer_forms, internal_pb2
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb

SETTLE_S = 1.0
"""Seconds before the first call, in which executors report and groups gossip."""


def simulate(scenario: Scenario, config: Config) -> SimulationResult:
    """Run the scenario with the policy, periods and limits of a configuration. Raises ConfigError."""
    scenario.check()
    return World(scenario, scenario.config(config)).run()


class World:
    """One simulation. All times are seconds since calls began to arrive."""

    def __init__(self, scenario: Scenario, config: Config) -> None:
        self._scenario = scenario
        self._config = config
        self._clock = Clock(-SETTLE_S)
        self._network_s = scenario.network_ms / 1e3
        self._rng = random.Random(f"{scenario.seed}/world")
        self._traffic = arrivals(scenario)
        self._calls: dict[str, Arrival] = {}
        self._reference_to = cache(lambda key: to_value(CloudburstReference(key)))
        self._positions = {
            name: position for functions in scenario.function_names for position, name in enumerate(functions)
        }
        dags = {f"d{dag}": _chain(f"d{dag}", names) for dag, names in enumerate(scenario.function_names)}
        is_dag = scenario.call == "dag"
        self._headers = [
            Header(
                pb.CallHeader(name=name, is_dag=is_dag, caller=CLIENT, reply_to=CLIENT).SerializeToString()
            )
            for name in (dags if is_dag else [functions[0] for functions in scenario.function_names])
        ]
        self._groups = [
            SimulatedGroup(config, dags, self._clock, self, random.Random(f"{scenario.seed}/picks/{number}"))
            for number in range(scenario.schedulers)
        ]
        for group, dag in zip(itertools.cycle(self._groups), dags.values(), strict=False):
            group.create(dag)
        ips = [f"10.{node // 65536}.{node // 256 % 256}.{node % 256}" for node in range(scenario.nodes)]
        self._caches = {ip: Cache(scenario.cache_keys) for ip in ips}
        self._executors: dict[Address, SimulatedExecutor] = {}
        names = [str(number) for number in range(scenario.schedulers)]
        for number in range(scenario.executors):
            node, tid = divmod(number, scenario.per_node)
            ip, groups = ips[node], names if scenario.statuses == "all" else [names[node % len(names)]]
            self._executors[ip, tid] = SimulatedExecutor(
                (ip, tid), groups, self._caches[ip], self._clock, self, scenario.reports == "load"
            )
            self._executors[ip, tid].labels = scenario.labels_of(node)
            self._executors[ip, tid].memory_bytes = round(scenario.node_memory_gb * 1e9)
        self._outcome = SimulationResult(self._executors, scenario.warm_up_s, scenario.duration_s)
        self._outcome.labelled = {address for address, each in self._executors.items() if each.labels}

    def run(self) -> SimulationResult:
        clock, scenario = self._clock, self._scenario
        if scenario.node_start_s:
            (group,) = self._groups
            elastic = ElasticNodes(self._executors, group, self._config, clock, scenario.node_start_s)
            clock.every(PERIOD_S, -SETTLE_S, elastic.step)
            self._outcome.timeline = elastic.timeline
        else:
            self._pin_functions()
        self._start_periods()
        busy_s = self._make_calls()
        self._outcome.finish(len(self._calls), busy_s)
        for policy in (group.policy for group in self._groups if group.policy.errors):
            self._outcome.policy_errors += policy.errors
            self._outcome.last_policy_error = policy.last_error
        return self._outcome

    def _make_calls(self) -> list[float]:
        """Run to the end. Return for how long each group has worked while calls arrived."""
        self._schedule_next_call()
        self._clock.run(self._scenario.duration_s)
        busy_s = [group.busy_s - group.backlog_s() for group in self._groups]
        self._clock.run(self._scenario.duration_s + self._scenario.drain_s, lambda: not self._calls)
        return busy_s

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

    # --- called by executors and groups ---

    def run_time_s(self, id: str, function: str, misses: int) -> float:
        scenario, call = self._scenario, self._calls.get(id)  # its group may have given it up
        service_s = call.service_s[self._positions[function]] if call else 0.0
        return service_s + scenario.overhead_ms / 1e3 + misses * self.fetch_time_s()

    def continue_call(self, id: str, executor: SimulatedExecutor, end: Callable[[], None]) -> bool:
        return False

    def fetch_time_s(self) -> float:
        return self._scenario.miss_ms / 1e3

    def send(self, address: Address, kind: str | bytes, message: bytes) -> None:
        self._clock.after(self._network_s, self._executors[address].receive, kind, message)

    def send_answer(self, id: str, answer: bytes) -> None:
        """Send an answer to the client. Simulated results are empty, and an error counts as a refusal."""
        if not answer.startswith(answer_forms.WATCH):
            self._clock.after(self._network_s, self._on_answer, id, answer)

    def on_report(self, group: str, status: Status, load: internal_pb2.ThreadStatus | None) -> None:
        to, cost_s = self._groups[int(group)], self._scenario.status_cost_us / 1e6
        self._clock.after(self._network_s, to.work, cost_s, to.on_status, status, load)

    def on_run(self, address: Address, began_s: float, hits: int, misses: int) -> None:
        self._outcome.on_run(address, began_s, self._clock.now, hits, misses)

    # --- clients ---

    def _schedule_next_call(self) -> None:
        call = next(self._traffic, None)
        if call is not None:
            self._clock.at(call.time_s, self._call, call)

    def _call(self, arrival: Arrival) -> None:
        self._schedule_next_call()
        self._outcome.on_arrival(arrival.time_s)
        id = str(self._outcome.all_arrivals)
        self._calls[id] = arrival
        group = self._groups[int(self._rng.random() * len(self._groups))]
        cost_us = self._scenario.call_cost_us + self._scenario.function_cost_us * len(arrival.service_s)
        call = self._header(arrival), id, self._arguments(arrival) if arrival.keys else b""
        self._clock.after(self._network_s, group.work, cost_us / 1e6, group.submit, *call)

    def _header(self, arrival: Arrival) -> Header:
        header = self._headers[arrival.dag]
        if not (arrival.num_cpus or arrival.memory):
            return header
        size = pb.CallHeader(options=pb.CallOptions(num_cpus=arrival.num_cpus, memory=arrival.memory))
        return header_of(header.raw + size.SerializeToString())

    def _arguments(self, arrival: Arrival) -> bytes:
        arguments = cb.Arguments(values=[self._reference_to(key) for key in arrival.keys])
        if self._scenario.call == "one-shot":
            return arguments.SerializeToString()
        first = self._scenario.function_names[arrival.dag][0]
        return cb.DagCall(function_args={first: arguments}).SerializeToString()

    def _on_answer(self, id: str, answer: bytes) -> None:
        if answer:
            self._outcome.on_refusal(self._calls.pop(id).time_s)
        else:
            self._outcome.on_result(self._calls.pop(id).time_s, self._clock.now)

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
        message, sender = group.gossip(), str(self._groups.index(group))
        for peer in self._groups:
            if peer is not group:
                self._clock.after(self._network_s, peer.on_gossip, message, sender)

    def _read_cached_keys(self, group: SimulatedGroup) -> None:
        for ip in sorted(group.table.ips()):
            node = self._caches[ip]
            # Cloudburst's cache is a separate program, whose reporting delay is not simulated.
            group.table.cached_keys.set(
                ip, node.published if self._scenario.reports == "load" else node.keys()
            )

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
