"""In simulated time, the guarantees of calls hold for all options and faults (see `simulated.py`).

`make faults SEED=7 SEEDS=100` tries a hundred seeds, from 7 on. A seed always gives the same run, but
only until the code changes. So a bug that a seed finds gets a transcript in `tests/core/test_rare_orders.py`.
"""

from __future__ import annotations

import inspect
import os
import textwrap
from collections import Counter
from typing import Any, NamedTuple

import pytest

from ray_sched.core.calls import records
from ray_sched.core.calls.sessions import Sessions
from ray_sched.core.clock import SteadyClock
from ray_sched.core.jobs.clock_steps import ClockSteps
from ray_sched.core.jobs.kept_inputs import KeptInputs
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.jobs.schedules import Schedules
from ray_sched.core.lifecycle import attempts
from ray_sched.core.lifecycle.recovery import Recovery
from ray_sched.core.limits.limits import NamedLimit
from ray_sched.core.runs.outcomes import Outcomes
from ray_sched.core.scheduling.batch import Batcher
from ray_sched.core.scheduling.filters import Filters
from ray_sched.core.scheduling.function_queues import FunctionQueues
from ray_sched.core.values.blobs import Blobs
from ray_sched.core.values.callers import Callers
from ray_sched.core.values.pacing import Pacing
from ray_sched.core.values.results import Results
from ray_sched.ingress.call_requests import CallRequests
from ray_sched.ingress.job_handler import JobHandler
from tests.faults.simulated import CALLS, simulate
from tests.faults.simulated_table import ALL_EVENTS
from tests.faults.simulated_world import Features

USUAL_SEEDS = 200
"""So many seeds reach each rare event, and find each of `BUGS`. `make faults` checks the former."""
SEEDS_IN_CI = 50
SEED = int(os.environ.get("SEED") or 1)
SEEDS = int(os.environ.get("SEEDS") or SEEDS_IN_CI)
pytestmark = [pytest.mark.slow, pytest.mark.timeout(500 + SEEDS)]

DURABLE = Features(is_durable=True)
DELAYED = Features(is_durable=True, has_delays=True)
STEPPING = Features(is_durable=True, has_delays=True, has_clock_steps=True)
BATCHES = Features(has_batches=True)
RARE = (
    *ALL_EVENTS,
    "a step reads the large result of another",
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
    "a program stores a large argument",
    "an executor reads a large argument from the store",
    "a call is found by another program",
    "a program ends with open calls",
    "a Cloudburst client's call is accepted",
    "a call runs with inputs",
    "a call with a key has inputs",
    "a call with a continuation has inputs",
    "an input has joined another call",
    "a call fails with its input",
    "a call fails with its input in its program",
    "an input cannot be fetched",
    "a large result is copied to another machine",
    "a large result is copied to the store",
    "a large result is gone",
    "a machine stores a large result",
    "a large result is lost before it is stored",
    "the store refuses a large result",
    "a program reads a large result",
    "a large result is read at its result key",
    "a large result is missed at its result key",
    "an idle executor leaves",
    "a limit is full",
    "a rate is used up",
    "a call waits for a lock",
    "enqueue returns",
    "a commit is not written",
    "a commit is not synced",
    "a commit is lost with the machine",
    "a job is refused when its commit fails",
    "a job is interrupted by the head's failure",
    "all processes are killed",
    "a waiting job is cancelled",
    "a failed job runs again",
    "a schedule makes a job",
    "the clock steps",
    "the clock steps for a moment",
    "a call runs while a function waits",
    "a function waits for a call from outside",
    "a machine refuses a probe",
    "a batch has several calls",
)
"""The usual number of seeds has to reach all of these."""


def test_the_guarantees_hold() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS):
        seen += simulate(seed).world.seen
    assert SEEDS < USUAL_SEEDS or [what for what in RARE if not seen[what]] == []


def test_the_guarantees_hold_while_producers_wait() -> None:
    seen: Counter[str] = Counter()
    for seed in [each for each in range(SEED, SEED + SEEDS // 2) if each % 4 < 2]:
        features = Features.of(seed)._replace(has_fold=True, is_durable=False)  # jobs never wait for memory
        seen += simulate(seed, features=features).world.seen
    assert SEEDS < USUAL_SEEDS or seen["a producer waits for memory"]


def test_the_guarantees_hold_for_the_items_of_blocks() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS // 4):
        seen += simulate(seed, features=Features.of(seed)._replace(has_maps=True)).world.seen
    rare = (
        records.SPLIT,
        "an answer has several items",
        "an item becomes a call of its own",
        "a program reads the large result of an item",
    )
    assert SEEDS < USUAL_SEEDS or [what for what in rare if not seen[what]] == []


def test_the_guarantees_hold_with_pauses() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS // 3):
        seen += simulate(seed, features=Features.of(seed)._replace(has_pauses=True)).world.seen
    assert SEEDS < USUAL_SEEDS or seen["a pause holds a call"]


def test_the_guarantees_hold_with_a_policy_that_answers_at_random() -> None:
    for seed in range(SEED, SEED + SEEDS // 3):
        simulate(seed, features=Features.of(seed)._replace(has_erratic_policy=True))


def test_the_guarantees_hold_with_sizes() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS // 3):
        seen += simulate(seed, features=Features.of(seed)._replace(has_sizes=True)).world.seen
    assert SEEDS < USUAL_SEEDS or seen["calls with sizes fill a node"]


def test_the_guarantees_hold_with_files_and_idempotency_keys() -> None:
    seen: Counter[str] = Counter()
    for seed in range(SEED, SEED + SEEDS // 4):
        seen += simulate(seed, features=Features(has_keyed_files=True)).world.seen
    assert SEEDS < USUAL_SEEDS or seen["an executor reads a large argument from the store"]


@pytest.mark.parametrize("features", [pytest.param(Features(), marks=pytest.mark.nightly), DELAYED])
def test_the_ingress_may_be_killed_before_and_after_each_record_of_its_journal(features: Features) -> None:
    numbers = range(1, simulate(SEED, None, features).ingress.journal.appended + 1)
    for is_written in False, True:
        killed = [
            r for r in numbers if r in simulate(SEED, (r, is_written), features).ingress.journal.killed_at
        ]
        # The last records follow the end of all calls, when the simulation has no more faults.
        assert killed == [*numbers[: len(killed)]] and len(killed) > CALLS


def test_a_seed_always_gives_the_same_run() -> None:
    first, second = (simulate(SEED, features=Features(*[True] * len(Features._fields))) for _ in range(2))
    assert (first.world.seen, first.world.now) == (second.world.seen, second.world.now)


class Bug(NamedTuple):
    """A piece of a method is replaced. The first run with these features that fails breaks the rule."""

    owner: object
    method: str
    right: str
    wrong: str
    rule: str
    features: Features = Features()


BUGS = {
    "one retry too many": Bug(
        attempts, "_has_attempts_left", "< call.header.retries", "<= call.header.retries", "runs more often"
    ),
    "a restart forgets sizes": Bug(
        Recovery,
        "_executors",
        "self._dispatcher.restore()",
        "pass",
        "overcommitted",
        Features(has_sizes=True),
    ),
    "a restart forgets keys": Bug(
        Recovery, "_indexes", "if call.header.key and", "if False and", "runs more often|gets its answer"
    ),
    "an executor does not save a start": Bug(Outcomes, "start", "self._save(", "(", "runs more often"),
    "a lost run is not reported": Bug(Outcomes, "on_run", "self._miss(", "(", "every accepted call ends"),
    "Ray's verdict is ignored": Bug(
        Sessions, "on_died", "now + SUCCESSOR_S", "now + 60", "an executor that is gone"
    ),
    "a snapshot lacks the attempts": Bug(
        records, "fields_of", "call.failures", "0", "a restored table equals"
    ),
    "an ended program holds its results": Bug(
        Callers, "_close", "self._let_go(", "(", "nothing leaks|nobody needs is removed"
    ),
    "large results are not removed": Bug(Blobs, "flush", "remove=names", "", "nobody needs is removed"),
    "a caller gets a result that may still be lost": Bug(
        Results, "_store", " or call.is_provisional", "", "a call ends once"
    ),
    "a limit admits all calls": Bug(
        NamedLimit, "capacity", "(concurrency or math.inf)", "math.inf", "than their limit allows"
    ),
    "a rate ignores calls that are on their way": Bug(
        NamedLimit, "capacity", " - len(self.unstarted)", "", "a rate holds"
    ),
    "enqueue does not wait for the disk": Bug(
        CallRequests, "on_submit", "if kept and", "if False and", "when enqueue returns", DURABLE
    ),
    "a run does not wait for the disk": Bug(
        JobHandler, "pass_gates", "self.ledger.gates", "{}", "the start of an attempt", DURABLE
    ),
    "a running row has lost no attempt": Bug(
        Ledger,
        "_load",
        "row.state == states.RUNNING",
        "False",
        "runs more often|start of an attempt",
        DURABLE,
    ),
    "a cancel does not wait for the disk": Bug(
        CallRequests,
        "on_cancellation",
        "self._owner.mode.is_durable and",
        "False and",
        "a cancel is on the disk",
        DELAYED,
    ),
    "a row lacks the results of inputs": Bug(
        KeptInputs, "restore", "if answer and", "if False and", "keeps the results", DELAYED
    ),
    "a schedule's jobs overlap": Bug(
        Schedules,
        "_advanced",
        "if self._open_job(",
        "if False and self._open_job(",
        "has one open job",
        DURABLE,
    ),
    "shelved jobs stay on the disk": Bug(
        Ledger, "_load_due", "self.unix_s(now) + NEARLY_DUE_S", "0", "every accepted call ends", DELAYED
    ),
    "a loaded job does not wait": Bug(
        Ledger,
        "_load",
        "max(self._delay_of(row, call.header, now).until, now)",
        "now",
        "before its time",
        DELAYED,
    ),
    "a short step of the clock counts": Bug(
        SteadyClock, "follow", "if is_step and", "if False and", "before its time", STEPPING
    ),
    "schedules ignore a step": Bug(
        Schedules, "on_step", "!= row.next_at", "< 0", "a schedule goes on", STEPPING
    ),
    "misdated rows stay": Bug(
        ClockSteps, "tick", "self._ledger.changes.removed.add", "", "the rows of jobs expire", STEPPING
    ),
    "a restart drops unread items": Bug(
        Results,
        "repeat_items",
        "if call.header.reply_to",
        "if False",
        "a stream",
        Features(has_many_streams=True),
    ),
    "a waiting function keeps its executor": Bug(
        Filters,
        "_ordinary",
        "table.limited_capacity",
        "()",
        "every accepted call ends",
        Features(has_nested_calls=True),
    ),
    "producers wait for a reader that has ended": Bug(
        Pacing,
        "_may_move",
        "not self._runs(line.backlog.reader)",
        "False",
        "every accepted call ends",
        Features(has_fold=True),
    ),
    "a batch is too large": Bug(
        Batcher,
        "_take_batch",
        "len(calls) == size",
        "len(calls) == size + (size > 1)",
        "not larger than",
        BATCHES,
    ),
    "a repeated call joins a batch": Bug(
        FunctionQueues, "queue_for", "call.failures or ", "", "a batch of its own", BATCHES
    ),
}


@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS)
@pytest.mark.nightly
def test_the_simulation_finds_a_bug(monkeypatch: pytest.MonkeyPatch, bug: Bug) -> None:
    source = textwrap.dedent(inspect.getsource(getattr(bug.owner, bug.method)))
    assert source.count(bug.right) == 1
    changed: dict[str, Any] = {}
    exec(source.replace(bug.right, bug.wrong), vars(inspect.getmodule(bug.owner)), changed)
    monkeypatch.setattr(bug.owner, bug.method, changed[bug.method])
    with pytest.raises(AssertionError, match=rf"ViolationError\(.[^:]*({bug.rule})"):
        for seed in range(1, 1 + USUAL_SEEDS):
            simulate(seed, features=bug.features)
