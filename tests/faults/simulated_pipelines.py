"""Calls with inputs and large results for the simulation of faults, and machines that leave or die."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

from ray_sched.client.values import inputs, large_results
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.values import pacing, results
from ray_sched.core.values.blob_names import BLOBS
from ray_sched.wire import blocks
from tests.faults import simulated_table as table
from tests.faults.simulated_executors import Executor
from tests.faults.simulated_ingress import SimulatedIngress
from tests.faults.simulated_machines import Machine
from tests.faults.simulated_programs import Program
from tests.faults.simulated_world import Work, World, require

LATE_CALL_S: Final = 11.0
"""By then a machine that has died counts as gone."""
FREED_S: Final = 120.0


class _NoFolder:
    @staticmethod
    def of(ip: str) -> None:
        """Programs have machines of their own."""


STAND_INS: Final = (
    (large_results, "ResultFolder", _NoFolder),
    (large_results, "when_unused", lambda result, release: None),  # see `Program.drop`
    (large_results, "REQUEST_S", 5.0),
    (large_results, "CHECK_S", 3.0),
    (results, "RESTORED_S", 30.0),
    (inputs, "in_new_thread", lambda function, name: function()),
)
"""Without files and threads, and with shorter times."""
FOLD_PARTS: Final = 10
SMALL_BACKLOG: Final = (
    (pacing, "RESULTS_PER_EXECUTOR", 0),
    (pacing, "SPARE_RESULTS", 1),
    (pacing, "PATIENCE_S", math.inf),
    (pacing, "UNBLOCKED_S", math.inf),
)
"""One unread result makes producers wait, and no time-out hides that they wait for ever."""


class Pipelines:
    def __init__(self, world: World, executors: list[Executor], programs: list[Program]) -> None:
        self._world = world
        self._ingress: SimulatedIngress = world.ingress
        self._executors = executors
        self._programs = programs
        self._planned: dict[Program, dict[Work, float]] = {program: {} for program in programs}
        self._drained: set[Executor] = set()
        world.has_direct_links = world.rng.random() < 0.8

    def plan(self, work: Work, program: Program, at_s: float, may_have_inputs: bool) -> float:
        """Give a call inputs among the earlier ones, and perhaps a large result. Return when it is made."""
        rng, earlier = self._world.rng, self._planned[program]
        work.is_large = not work.is_stream and rng.random() < 0.7 and not work.has_several_sinks
        sources = [each for each in earlier if not each.is_stream][-3:]
        if sources and may_have_inputs:
            work.inputs = rng.sample(sources, min(len(sources), rng.choice([1, 1, 2, 3])))
            at_s = max(earlier[each] for each in work.inputs) + rng.choice([1e-6, 1e-6, 0.01, 0.5, 1.5])
            at_s = max(at_s, LATE_CALL_S * rng.uniform(0.2, 1.2)) if rng.random() < 0.4 else at_s
        earlier[work] = at_s
        return at_s

    def plan_fold(self, program: Program, parts: list[Work], steps: list[Work], at_s: float) -> None:
        """Let each slow step read a quick, large part. Most also need the step before."""
        rng = self._world.rng
        for index, (part, step) in enumerate(zip(parts, steps, strict=True)):
            part.is_large, part.run_s, step.run_s = True, 0.2, 1.0
            step.inputs = [part, *steps[:index][-1:]] if rng.random() < 0.9 else [part]
        for work in (*parts, *steps):
            work.is_stream = False
            self._planned[program][work] = at_s = at_s + 1e-6
            program.after(at_s, program.call, work)

    def plan_again(self, work: Work, program: Program, at_s: float) -> None:
        """A program makes a further call with a key. It keeps the futures of the inputs until then."""
        planned = self._planned[program]
        planned[work] = max(planned[work], at_s)

    def plan_futures(self) -> float:
        """Let programs read and drop futures, after the last call with each. Return the latest time."""
        rng, last_s = self._world.rng, 0.0
        for program, planned in self._planned.items():
            for work in planned:
                at_s = max(planned[each] for each in planned if work in (each, *each.inputs)) + 1e-6
                if rng.random() < 0.3:
                    program.after(at_s := at_s + rng.choice([0.0, 1.0, LATE_CALL_S]), program.read, work)
                if rng.random() < 0.5:
                    program.after(at_s, program.drop, work)
                last_s = max(last_s, at_s)
        return last_s

    def strike(self) -> None:
        """Begin a fault of the machine with most results."""
        world, rng = self._world, self._world.rng
        others = [each for each in world.machines.values() if self._executors[0] not in each.executors]
        machine = max(rng.sample(others, len(others)), key=lambda each: len(each.folder))
        at, lasts_s = world.now, rng.choice([2.0, 12.0])
        match rng.randrange(7):
            case 0 | 1:
                self._lose(machine)
            case 2:
                for executor in machine.executors:
                    world.at(at, executor.cut_off, lasts_s)
            case 3:
                for executor in machine.executors:
                    world.at(at + rng.random(), self._drain, executor)
            case 4 | 5:
                for executor in machine.executors:
                    world.at(at + rng.random(), self._retire, executor, 20)
            case 6:
                world.at(at, world.store.fill, at + lasts_s)
                world.at(at, self._retire, machine.executors[-1], 20)

    def on_write(self, machine: Machine) -> None:
        """A result is on its way to the store only for a moment, which a random fault would miss."""
        if self._executors[0] not in machine.executors and self._world.rng.random() < 0.25:
            self._lose(machine)

    def _lose(self, machine: Machine) -> None:
        world = self._world
        for executor in machine.executors:
            world.at(world.now, executor.vanish)
            world.at(world.now + world.rng.random(), self._ingress.on_verdict, executor, 0)

    def _drain(self, executor: Executor) -> None:
        self._drained.add(executor)
        executor.depart()

    def _retire(self, executor: Executor, attempts: int) -> None:
        """The Policy wants an idle executor to leave."""
        world, ingress, answers = self._world, self._ingress, []
        if ingress.is_up and executor.is_up and not executor.is_departing:
            ingress.turn(
                lambda: answers.append(ingress.handler.executors.retire(executor.address, world.now))
            )
        if answers == [True] and ingress.is_up:
            world.seen["an idle executor leaves"] += 1
            executor.depart(0.0)
            self._check_handed_over(executor)
        elif attempts:
            world.after(world.rng.random(), self._retire, executor, attempts - 1)

    def _check_handed_over(self, executor: Executor) -> None:
        machine, stored = executor.machine, self._world.store.values
        if machine.was_away or not all(each.is_departing for each in machine.executors):
            return
        drained = [each for each in machine.executors if each in self._drained and each is not executor]
        if not self._ingress.staying.isdisjoint(drained):
            return  # the machine does not leave idle: Ray drains it, and that news is still on its way
        for program in [each for each in self._programs if each.is_up and not each.was_taken_for_dead]:
            for future in [each for each in program.futures if each.large and each.work.makers == [machine]]:
                is_stored = BLOBS + future.ref.name in stored or ONCE + future.id in stored
                has_lost_end = self._world.was_head_lost and future.id not in self._ingress.rules.ended
                require(
                    is_stored or future.work.is_lost or has_lost_end,
                    "a machine leaves idle when the store has its results",
                    future.work,
                )

    def read_all(self) -> None:
        for program, planned in self._planned.items():
            for work in planned if program.is_up else ():
                program.read(work)
                program.drop(work)
            roots = {block.future.id for block in program.blocks}
            for future in program.futures if program.is_up else ():  # those that it has found, and items
                if future.large is not None and blocks.place_of(future.id)[0] in roots:
                    self._world.seen["a program reads the large result of an item"] += 1
                    program.read(future.work)
                program.drop(future.work)

    def check_freed(self) -> None:
        """All calls have ended, and all futures are dropped."""
        world, until = self._world, self._world.now + FREED_S
        while left := [*self._left()]:
            require(world.now < until, "a large result that nobody needs is removed", left)
            for program in self._programs if world.had_faulty_messages else ():
                # Only a further call repeats a lost confirmation.
                program.after(0.0, program.calls.channel.answers.confirm)
            world.run(world.now + 2)

    def _left(self) -> Iterator[object]:
        world, blobs = self._world, table.large_results(self._ingress.handler.owner)
        # A restarted Ingress does not know which programs have ended, and keeps their answers for a day.
        was_killed = world.seen["the Ingress is killed"]
        ended = [each.id for each in self._programs if not each.is_up or each.was_taken_for_dead]
        for id, caller, _ in blobs:
            if not (was_killed and caller in ended):
                yield "in the table", id
        known = {name for _, _, name in blobs}
        for machine in world.machines.values():
            if any(each.is_up for each in machine.executors):
                yield from ((machine.ip, name) for name in machine.folder if name not in known)
        # If the order to remove it is lost with the Ingress, or a late copy is not reported, it expires.
        if not (was_killed or world.had_faulty_messages or world.had_broken_connections):
            stored = [key.removeprefix(BLOBS) for key in world.store.values if key.startswith(BLOBS)]
            yield from (("in the store", name) for name in stored if name not in known)
