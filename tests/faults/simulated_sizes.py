"""The sizes of calls in the simulation of faults. They are checked where functions run, not in the table."""

from __future__ import annotations

import dataclasses

from ray_sched.client.options import Options
from ray_sched.core.runs.requests import RunRequest
from tests.faults.simulated_machines import Machine
from tests.faults.simulated_world import NODE_MEMORY, Work, World, require


def with_size(world: World, options: Options) -> Options:
    if not world.features.has_sizes:
        return options
    num_cpus, memory = world.rng.choice([None, 1, 2, 2]), world.rng.choice([None, None, 4, NODE_MEMORY])
    return dataclasses.replace(options, num_cpus=num_cpus, memory=memory)


def on_begun(world: World, machine: Machine, request: RunRequest, work: Work) -> None:
    """A function begins. An executor that the Ingress has given up may still run its calls.

    Nested calls do not count, because they may borrow.
    """
    options = request.header.options
    is_kept = (options.num_cpus or None, options.memory or None) == (
        work.options.num_cpus,
        work.options.memory,
    )
    require(is_kept, "a call keeps its size", work)
    cpus = memory = 0.0
    for executor in (each for each in machine.executors if each.is_up):
        runs = [each for each in executor.begun if not each.header.depth]
        for run in [e for e in runs if (e.owner.session, e.number) not in world.ingress.rules.given_up][:1]:
            cpus += run.header.options.num_cpus or 1
            memory += run.header.options.memory
    require(cpus <= len(machine.executors) and memory <= NODE_MEMORY, "no node is overcommitted", work)
    world.seen["calls with sizes fill a node"] += cpus == len(machine.executors) > options.num_cpus > 1
