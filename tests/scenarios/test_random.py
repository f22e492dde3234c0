"""Whatever happens to the pins of DAGs, in the end executors have these functions, and no others."""

from __future__ import annotations

import random

import pytest

from tests.scenarios.language import address_text
from tests.scenarios.scheduler_world import SchedulerWorld

DAGS = {"one": "f", "two": "f->g", "three": "g->h replicas=2"}
EXECUTORS = ("10.0.0.1:0", "10.0.0.1:1", "10.0.0.2:0", "10.0.0.3:0", "10.0.0.4:0")


def next_command(world: SchedulerWorld, rng: random.Random) -> str:
    """Return a command that makes sense now."""
    known = [*map(address_text, world.functions)]
    commands = [f"create {name} {shape}" for name, shape in DAGS.items() if name not in world.dags]
    commands += [f"delete {name}" for name in world.plans]
    commands += [f"status {executor}" for executor in EXECUTORS]  # it was restarted, and has no functions
    commands += [f"{verb} {executor}" for verb in ("gone", "silence") for executor in known]
    commands += ["report", "reconcile", "restart", "suspend 20s"]
    for pin in world.unanswered:
        executor = address_text(pin.address)
        commands += [f"answer {verdict} {executor}" for verdict in ("accept", "accept named", "reject named")]
    return rng.choice([rng.choice(commands), "report", "later 0.5s", f"later {rng.randrange(1, 12)}s"])


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(50))
@pytest.mark.slow
def test_in_the_end_executors_have_the_functions_of_the_dags(seed: int) -> None:
    rng, world = random.Random(seed), SchedulerWorld()
    commands = [f"config manual {rng.choice(['', 'local', 'local capacity=2'])}"]
    try:
        for _ in range(80):
            world.command(commands[-1])
            commands.append(next_command(world, rng))
        for executor in EXECUTORS:
            world.command(f"status {executor} {' '.join(world.functions.get(executor, ()))}")
        for _ in range(20):
            while world.unanswered:
                world.command("answer accept named")
            for command in ("report", "reconcile", "later 5s"):
                world.command(command)
    except Exception as error:
        error.add_note("\n".join(commands))
        raise
    held = {(pin.address, pin.function) for pin in world.pinning.held()}
    functions = {(address, function) for address, held in world.functions.items() for function in held}
    assert functions == held, commands
    assert not world.pinning.missing(), commands
