"""Replays a recorded timeline: its calls with their run times, inputs, priorities and sizes.

A timeline does not say when a program has waited for results. `submissions` infers that from the times. A
function that has made calls is replayed as a program, too, which begins when the function gets an executor.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import sys
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.programs import program_of
from ray_sched.errors import ConfigError
from ray_sched.observe import timeline
from ray_sched.observe.timeline import Attempt, Recording
from ray_sched.sim.outcome import SimulationResult
from ray_sched.sim.scenario import Scenario
from ray_sched.sim.simulated_executor import SimulatedExecutor
from ray_sched.sim.simulated_group import CLIENT
from ray_sched.sim.traffic import Arrival
from ray_sched.sim.world import World
from ray_sched.wire import calls_pb2 as pb

REACTION_US: Final = 20_000
"""A program that pauses for longer, and makes a call within this time after a result, has waited for it."""


class Submission(NamedTuple):
    """A call. Its program makes it `pause_s` after the call before, and after `results` calls have ended."""

    call: Attempt
    results: int
    pause_s: float


def replay(scenario: Scenario, config: Config) -> SimulationResult:
    """Replay `scenario.trace` with the policy and the limits of a configuration. Raises ConfigError."""
    scenario.check()
    return Replay(scenario, scenario.config(config)).run()


@functools.cache  # all policies get the same calls
def recording_at(path: str) -> Recording:
    """Return the timeline in a file. Raises ConfigError."""
    if not (run := timeline.read(path)).attempts:
        raise ConfigError(f"{path} has no attempts: write the timeline after the run")
    return run


def fitted(scenario: Scenario, chosen: Collection[str]) -> Scenario:
    """Return a scenario with the recorded cluster in the fields that the user has not `chosen`."""
    run = recording_at(scenario.trace)
    executors = _most_executors(run)
    recorded = {
        "executors": len(executors),
        "per_node": max(Counter(map(timeline.node_of, executors)).values()),
        "node_memory_gb": run.node_memory / 1e9 or scenario.node_memory_gb,
        "network_ms": 0.0,  # the recorded run times include it
    }
    own: dict[str, object] = {name: value for name, value in recorded.items() if name not in chosen}
    if (scenario.mode, scenario.schedulers, scenario.reports) != ("local", 1, "load"):
        raise ConfigError("a timeline is replayed with --mode local, --schedulers 1 and --reports load")
    return dataclasses.replace(scenario, **own)  # type: ignore[arg-type]


def heading(path: str) -> str:
    """Return what a reader must know about the recorded run."""
    run = recording_at(path)
    calls = _calls_of(run)
    took_us = max(each.end_us for each in run.attempts) - calls[0].submitted_us
    text = f"{path}: {len(calls)} calls took {took_us / 1e6:.2f} s on {len(_most_executors(run))} executors."
    if run.dropped:
        text += f"\n{run.dropped} older attempts are not in the file."
    makers = {*_makers_in(run).values()}
    if beside := sum(call.overlaps or (call.has_waited and call.id not in makers) for call in calls):
        text += f"\n{beside} calls were async, batched, had threads or waited. Here they need no executor."
    return text


def _most_executors(run: Recording) -> list[str]:
    """Return the executors at the moment when a run had most.

    One that has left was there from its first attempt to its last.
    """
    spans_us: dict[str, tuple[float, float]] = {name: (at, math.inf) for name, at in run.executors.items()}
    for each in run.attempts:
        from_us, to_us = spans_us.get(each.executor, (math.inf, -math.inf))
        spans_us[each.executor] = min(from_us, each.start_us), max(to_us, each.end_us)
    starts_us, ends_us = (sorted(span[side] for span in spans_us.values()) for side in (0, 1))
    at_us = max(starts_us, key=lambda at: bisect_right(starts_us, at) - bisect_left(ends_us, at), default=0)
    most = [name for name, (from_us, to_us) in spans_us.items() if from_us <= at_us <= to_us]
    return most or [run.attempts[0].executor]


def _check_sizes(calls: list[Attempt], scenario: Scenario) -> None:
    """Raise ConfigError if a call fits no simulated node. The makespan would leave it out."""
    executors = min(scenario.per_node, scenario.executors)
    for call in calls:
        if call.num_cpus > executors:
            raise ConfigError(
                f"a call of {call.function!r} needs {call.num_cpus:g} CPUs, but a node has {executors}: "
                "raise --executors and --per-node"
            )
        if call.memory > round(scenario.node_memory_gb * 1e9):
            raise ConfigError(
                f"a call of {call.function!r} needs {call.memory / 1e9:g} GB: raise --node-memory-gb"
            )


def _shares_executor(call: Attempt) -> bool:
    return call.overlaps or call.has_waited


def _calls_of(run: Recording) -> list[Attempt]:
    """Return the calls in the order of their submission, each as one attempt with the time of all its own."""
    calls: dict[str, Attempt] = {}
    for each in sorted(run.attempts, key=lambda each: (each.submitted_us, each.start_us)):
        first = calls.setdefault(each.id, each)
        if first is not each:
            run_us = first.run_us + each.run_us
            start_us = each.end_us - run_us
            calls[each.id] = first._replace(
                start_us=start_us, queued_us=start_us - first.ready_us, run_us=run_us
            )
    return [*calls.values()]


def _makers_in(run: Recording) -> dict[str, str]:
    """Return for each nested call the id of the call that has made it.

    That is the deepest of the less deep calls that its maker's executor was running at its submission.
    """
    by_place = defaultdict[str, dict[int, list[Attempt]]](dict)
    for each in sorted(run.attempts, key=lambda each: each.start_us):
        by_place[each.executor].setdefault(each.depth, []).append(each)
    makers = {}
    for call in run.attempts:
        for depth, ran in sorted(by_place.get(call.made_on, {}).items()):
            begun = bisect_right(ran, call.submitted_us, key=lambda each: each.start_us)
            if depth < call.depth and begun and call.submitted_us <= ran[begun - 1].end_us:
                makers[call.id] = ran[begun - 1].id
    return makers


def submissions(calls: list[Attempt], began_us: int, *, may_wait: bool = True) -> Iterator[Submission]:
    """Yield how one program has made its calls.

    It has waited for results if none of its calls was pending, or if it has reacted to a result.
    """
    ends_us, previous_us = sorted(call.end_us for call in calls), began_us
    for made, call in enumerate(calls):
        at_us = call.submitted_us
        results = min(made, bisect_right(ends_us, at_us))
        result_us = ends_us[results - 1] if results else -math.inf
        has_reacted = at_us - result_us <= REACTION_US < at_us - previous_us
        if may_wait and result_us > previous_us and (results == made or has_reacted):
            yield Submission(call, results, (at_us - result_us) / 1e6)
        else:
            yield Submission(call, 0, max(0, at_us - previous_us) / 1e6)
        previous_us = at_us


def _steps_of(maker: Attempt, calls: list[Attempt]) -> Iterator[Submission]:
    """Yield how a function has made its calls. The last step has the function itself, and is its return."""
    end = maker._replace(start_us=maker.end_us, run_us=sys.maxsize, queued_us=0, held_us=0)
    return submissions([*calls, end], maker.start_us, may_wait=_shares_executor(maker))


@dataclasses.dataclass
class _Program:
    """A program, or a function that makes calls."""

    to_make: deque[Submission]
    results: int = 0
    is_waiting: bool = False
    depth: int = 0
    executor: SimulatedExecutor | None = None
    """The executor that a synchronous function occupies during its pauses, and lends while it waits."""
    end: Callable[[], None] | None = None
    """Ends the call of a function."""


class Replay(World):
    """A simulation whose clients are the recorded programs."""

    def __init__(self, scenario: Scenario, config: Config) -> None:
        calls = _calls_of(recording_at(scenario.trace))
        _check_sizes(calls, scenario)
        super().__init__(dataclasses.replace(scenario, trace=""), config)
        self._outcome = SimulationResult(self._executors, 0.0, math.inf)
        self._recorded = {call.id: call for call in calls}
        self._makers = _makers_in(recording_at(scenario.trace))
        self._steps, by_program = defaultdict[str, list[str]](list), defaultdict[str, list[Attempt]](list)
        by_maker = defaultdict[str, list[Attempt]](list)
        for call in calls:
            self._steps[call.dag_call].append(call.id)
            if call.id in self._makers:
                by_maker[self._makers[call.id]].append(call)
            else:
                by_program[program_of(call.id)].append(call)
        self._programs = {
            id: _Program(deque(submissions(own, calls[0].submitted_us))) for id, own in by_program.items()
        }
        self._functions = {
            id: _Program(deque(_steps_of(self._recorded[id], own)), depth=self._depth_of(id))
            for id, own in by_maker.items()
        }
        serial_us = calls[-1].submitted_us - calls[0].submitted_us + sum(call.run_us for call in calls)
        costs_s = (
            len(calls) * (scenario.overhead_ms + 4 * scenario.network_ms + scenario.call_cost_us / 1e3) / 1e3
        )
        self._longest_s = serial_us / 1e6 + costs_s + scenario.node_start_s + scenario.drain_s

    def _make_calls(self) -> list[float]:
        outcome, count = self._outcome, len(self._recorded)
        for program in self._programs.values():
            self._clock.at(0.0, self._go_on, program)
        self._clock.run(self._longest_s, lambda: outcome.all_completed + outcome.all_refused == count)
        outcome.duration_s = max(self._clock.now, 1e-6)
        return [group.busy_s for group in self._groups]

    def _depth_of(self, id: str) -> int:
        return self._recorded[id].depth if id in self._makers else 0

    def run_time_s(self, id: str, function: str, misses: int) -> float:
        call = self._recorded[id]
        goes_on = id in self._functions or _shares_executor(call)
        return (0.0 if goes_on else call.run_us / 1e6) + self._scenario.overhead_ms / 1e3

    def continue_call(self, id: str, executor: SimulatedExecutor, end: Callable[[], None]) -> bool:
        call = self._recorded[id]
        if function := self._functions.get(id):
            function.executor, function.end = None if call.overlaps else executor, end
            self._go_on(function)
        elif _shares_executor(call):
            self._clock.after(call.run_us / 1e6, end)
        return function is not None or _shares_executor(call)

    def _go_on(self, program: _Program) -> None:
        is_waiting = bool(program.to_make) and program.results < program.to_make[0].results
        if program.executor and is_waiting != program.is_waiting:
            program.executor.set_waiting(program.depth, is_waiting=is_waiting)
        program.is_waiting = is_waiting
        if program.to_make and not is_waiting:
            pause = program.executor.work if program.executor else self._clock.after
            pause(program.to_make[0].pause_s, functools.partial(self._submit, program))

    def _submit(self, program: _Program) -> None:
        call, (group,) = program.to_make.popleft().call, self._groups
        if program.end and not program.to_make:
            program.end()
            return
        self._outcome.on_arrival(self._clock.now)
        self._calls[call.id] = Arrival(self._clock.now, 0, (), ())
        inputs = [id for each in call.inputs for id in self._steps.get(each, (each,))]
        options = pb.CallOptions(priority=call.priority, num_cpus=call.num_cpus, memory=call.memory)
        header = pb.CallHeader(name=call.function, caller=CLIENT, reply_to=CLIENT, options=options)
        header.depth = self._depth_of(call.id)
        if program.executor:
            header.outer.ip, header.outer.tid = program.executor.address
        made = header_of(header.SerializeToString()), call.id, b"", inputs
        group.work(self._scenario.call_cost_us / 1e6, group.submit, *made)
        self._go_on(program)

    def _on_answer(self, id: str, answer: bytes) -> None:
        super()._on_answer(id, answer)
        program = self._functions[self._makers[id]] if id in self._makers else self._programs[program_of(id)]
        program.results += 1
        if program.is_waiting:
            self._go_on(program)
