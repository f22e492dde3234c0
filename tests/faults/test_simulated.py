"""In simulated time, the guarantees of calls hold for all options and faults (see `simulated.py`).

`make faults SEED=7 SEEDS=100` tries a hundred seeds, from 7 on. A seed always gives the same run.
"""

from __future__ import annotations

import inspect
import os
import textwrap
from collections import Counter
from typing import Any

import pytest

from ray_sched.core.calls import table
from ray_sched.core.calls.attempts import Attempts
from ray_sched.core.calls.blobs import Blobs
from ray_sched.core.calls.callers import Callers
from ray_sched.core.calls.owner import CallOwner
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.executing.outcomes import Outcomes
from ray_sched.core.placement.rules import NamedLimit
from tests.faults.simulated import simulate

USUAL_SEEDS = 200
SEED = int(os.environ.get("SEED") or 1)
SEEDS = int(os.environ.get("SEEDS") or USUAL_SEEDS)
RARE = (
    *sorted(table.TRANSITIONS.keys() - {table.SHELVE}),  # no job is due that late
    table.REWRITE,
    "a message is lost",
    "a message is repeated",
    "a successor reports a run that had started",
    "an executor dies without its file",
    "an executor returns a call",
    "an executor is silent",
    "an executor is gone",
    "a silent executor greets",
    "the Ingress is killed",
    "the journal is replaced by a snapshot",
    "a write waits for the store",
    "arguments are resent",
    "a call is found by another program",
    "a program ends with open calls",
    "an original client's call is accepted",
    "a call runs with inputs",
    "a call fails with its input",
    "a call fails with its input in its program",
    "an input cannot be fetched",
    "a large result is copied to another machine",
    "a large result is copied to the store",
    "a large result is gone",
    "the store refuses a large result",
    "a program reads a large result",
    "an idle executor leaves",
    "a limit is full",
    "a rate is used up",
    "a call waits for a lock",
)
"""The usual number of seeds has to reach all of these."""


def test_the_guarantees_hold() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS):
        seen += simulate(seed).world.seen
    assert SEEDS < USUAL_SEEDS or [what for what in RARE if not seen[what]] == []


@pytest.mark.parametrize("seed", [SEED, SEED + 1])
def test_the_ingress_may_be_killed_before_and_after_each_record_of_its_journal(seed: int) -> None:
    for record in range(1, simulate(seed).ingress.journal.appended + 1):
        for is_written in False, True:
            simulate(seed, (record, is_written))


@pytest.mark.parametrize("seed", [177, 241, 961, 979, 997, 1227, 1393, 4043, 6319, 7487, 8442, 8475, 8711])
def test_seeds_that_have_found_rare_bugs(seed: int) -> None:
    simulate(seed)


def test_a_seed_always_gives_the_same_run() -> None:
    first, second = simulate(SEED), simulate(SEED)
    assert (first.world.seen, first.world.now) == (second.world.seen, second.world.now)


@pytest.mark.parametrize(
    ("owner", "method", "right", "wrong", "rule"),
    [
        (Attempts, "_fail", "< header.options.retries", "<= header.options.retries", "runs more often"),
        (CallOwner, "restore", "if call.header.key and", "if False and", "runs more often"),
        (Outcomes, "start", "self._save(", "(", "runs more often"),
        (Outcomes, "on_run", "self._miss(", "(", "every accepted call ends"),
        (Sessions, "on_died", "now + SUCCESSOR_S", "now + 60", "an executor that is gone"),
        (table, "_fields_of", "c.failures", "0", "a restored table equals"),
        (Callers, "_close", "self._let_go(", "(", "nothing leaks"),
        (Blobs, "flush", "remove=names", "", "nobody needs is removed"),
        (NamedLimit, "room", "(concurrency or math.inf)", "math.inf", "than their limit allows"),
        (NamedLimit, "room", " - len(self.unstarted)", "", "a rate holds"),
    ],
    ids=[
        "one retry too many",
        "a restart forgets keys",
        "an executor does not save a start",
        "a lost run is not reported",
        "Ray's verdict is ignored",
        "a snapshot lacks the attempts",
        "an ended program holds its results",
        "large results are not removed",
        "a limit admits all calls",
        "a rate ignores calls that are on their way",
    ],
)
def test_the_simulation_finds_a_bug(
    monkeypatch: pytest.MonkeyPatch, owner: object, method: str, right: str, wrong: str, rule: str
) -> None:
    source = textwrap.dedent(inspect.getsource(getattr(owner, method)))
    assert source.count(right) == 1
    changed: dict[str, Any] = {}
    exec(source.replace(right, wrong), vars(inspect.getmodule(owner)), changed)
    monkeypatch.setattr(owner, method, changed[method])
    with pytest.raises(AssertionError, match=rule):
        for seed in range(1, 1 + USUAL_SEEDS):
            simulate(seed)
