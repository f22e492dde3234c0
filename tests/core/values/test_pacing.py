"""Producers wait while their results would only join a backlog, and that never stops a graph."""

from __future__ import annotations

import heapq
import itertools
import marshal
import math
import random
from collections.abc import Callable
from typing import Any

import pytest

from ray_sched.core.calls.states import NeedsInputs
from ray_sched.core.limits.limits import LimitSettings
from ray_sched.core.runs.requests import RunRequest
from ray_sched.core.values.pacing import EARLY_S, PATIENCE_S, UNBLOCKED_S
from ray_sched.errors import QueueFullError
from ray_sched.ingress.call_reports import one_call
from ray_sched.wire import calls_pb2 as pb
from tests.world.messages import ids
from tests.world.pipelines import SIZE, Pipelines, ip

PARTS = 24
FEW = 10
"""A full backlog, and a result or two for each executor."""
SECONDS = {"load": 0.01, "clean": 0.01}
"""Of the functions that make large results. All others take a second, and have small results."""


class Graphs(Pipelines):
    """Executors on one machine, whose runs take their time."""

    def __init__(self, executors: int = 3, **settings: Any) -> None:
        super().__init__(0, **settings)
        self.peak = 0
        """The most large results that existed at once."""
        self.stuck: set[str] = set()
        """Calls whose runs do not end."""
        self.futures: set[str] = set()
        """Calls whose futures the program keeps for now."""
        self.seconds = dict(SECONDS)
        self._ends: list[tuple[float, int, RunRequest]] = []
        self._seen = 0
        for tid in range(executors):
            self.join(tid, ip=ip(0))

    def loads(self, prefix: str = "", parts: int = PARTS, **fields: Any) -> list[str]:
        names = [f"{prefix}load {index}" for index in range(parts)]
        for name in names:
            self.needs(name, name="load", **fields)
        return names

    def fold(self, parts: list[str], prefix: str = "", **fields: Any) -> str:
        before: list[str] = []
        for index, part in enumerate(parts):
            self.needs(f"{prefix}step {index}", *before, part, name="step", **fields)
            before = [f"{prefix}step {index}"]
        return before[0]

    def each(self, name: str, *columns: list[str], **fields: Any) -> list[str]:
        for row in zip(*columns, strict=True):
            self.needs(f"{name} of {row[0]}", *row, name=name, **fields)
        return [f"{name} of {first}" for first in columns[0]]

    def run(self, until: Callable[[], object] = lambda: False, most_s: float = math.inf) -> float:
        """End runs in the order of their times, until none is left. Return the time that has passed."""
        began = self.now
        while not until():
            for self._seen, run in enumerate(self.runs[self._seen :], self._seen + 1):  # noqa: B020
                if run.id not in self.stuck:
                    heapq.heappush(
                        self._ends, (self.now + self.seconds.get(run.function, 1), self._seen, run)
                    )
            ends_at = self._ends[0][0] if self._ends else math.inf
            at = min(ends_at, self.owner.pacing.due_at)
            if at >= began + most_s:
                break
            self.now = max(self.now, at)
            if at == ends_at:
                self._end(heapq.heappop(self._ends)[2])
            else:
                self.flush()
        return self.now - began

    def pause(self, seconds: float) -> None:
        """Let the group work while the program makes no call."""
        until = self.now + seconds
        self.run(most_s=seconds)
        self.now = until

    def needs_later(self, seconds: float, id: str, *inputs: str, **fields: Any) -> None:
        self.pause(seconds)
        self.needs(id, *inputs, **fields)

    def _end(self, run: RunRequest) -> None:
        self.finish_large(run) if run.function in SECONDS else self.finish(run)
        self.peak = max(self.peak, len(self.owner.blobs.of))
        self.confirm()
        if run.id not in self.futures:
            self.release(run.id)

    @property
    def held(self) -> list[str]:
        return [call.id for call in self.owner.pacing._places if isinstance(call.state, NeedsInputs)]

    def check_done(self) -> None:
        assert [id for id, call in self.calls.items() if not call.is_over] == []
        self.later(1)
        assert not any(value for value in vars(self.owner.pacing).values() if isinstance(value, dict))
        assert not self.owner.inputs.is_used


def stuck_fold(**settings: Any) -> Graphs:
    """Return a fold over 20 parts whose first step does not end."""
    group = Graphs(**settings)
    group.stuck.add("step 0")
    group.fold(group.loads(parts=20))
    group.run()
    assert group.held
    return group


def fold(group: Graphs, parts: int = PARTS) -> None:
    group.fold(group.loads(parts=parts))


def fold_of_cleaned_parts(group: Graphs, parts: int) -> None:
    group.fold(group.each("clean", group.loads(parts=parts)))


def fold_of_limited_loads(group: Graphs, parts: int) -> None:
    group.owner.rules.set_limit("disk", LimitSettings(2, 0, 0.0))
    group.fold(group.loads(parts=parts, limit="disk"))


def fold_of_loads_with_a_small_input(group: Graphs, parts: int) -> None:
    group.needs("open")
    for index in range(parts):
        group.needs(f"load {index}", "open", name="load")
    group.fold([f"load {index}" for index in range(parts)])


def writes_with_a_lock(group: Graphs, parts: int) -> None:
    group.each("write", group.loads(parts=parts), lock="file")


def writes_with_a_limit(group: Graphs, parts: int) -> None:
    group.owner.rules.set_limit("disk", LimitSettings(1, 0, 0.0))
    group.each("write", group.loads(parts=parts), limit="disk")


def steps_on_another_kind(group: Graphs, parts: int) -> None:
    group.join(9, ip=ip(1), kind="gpu")
    group.each("infer", group.loads(parts=parts), kind="gpu")


@pytest.mark.parametrize(
    "graph",
    [
        fold, fold_of_cleaned_parts, fold_of_limited_loads, fold_of_loads_with_a_small_input,
        writes_with_a_lock, writes_with_a_limit, steps_on_another_kind,
    ],
)  # fmt: skip
@pytest.mark.slow
def test_a_slow_step_holds_at_most_a_quarter_of_the_parts_and_takes_no_longer(
    graph: Callable[[Graphs, int], None],
) -> None:
    group = Graphs()
    parts = 80 if graph is fold else 40
    graph(group, parts)
    assert group.run() == pytest.approx(parts + (graph is fold_of_loads_with_a_small_input), abs=0.1)
    assert group.peak <= parts // 4
    journal = [marshal.dumps(record) for records in group.files.journal.records() for record in records]
    holds = sum(b"hold" in record and b"load " in record for record in journal)
    assert holds <= 6 * parts, "a step does not make all producers wait anew"
    group.check_done()


@pytest.mark.parametrize("executors", [1, 3])
@pytest.mark.parametrize("gap_s", [0.001, 0.011, 0.2])
@pytest.mark.parametrize("functions", [["load"], ["load", "clean"]], ids=" ".join)
@pytest.mark.parametrize("options", [{}, {"limit": "disk"}], ids=str)
@pytest.mark.heavy
@pytest.mark.slow
def test_a_fold_holds_few_parts_while_its_program_still_makes_the_calls(
    executors: int, gap_s: float, functions: list[str], options: dict[str, Any]
) -> None:
    group, before = Graphs(executors), list[str]()
    group.owner.rules.set_limit("disk", LimitSettings(2, 0, 0.0))
    for index in range(40):
        parts = [f"{name} {index}" for name in functions]
        group.futures = {*parts, *before}
        group.needs_later(gap_s, parts[0], name="load", **options)
        for source, part in itertools.pairwise(parts):
            group.needs_later(min(gap_s, 0.011), part, source, name="clean")
        group.needs_later(min(gap_s, 0.011), f"step {index}", *before, parts[-1], name="step")
        group.release(*parts, *before)
        before = [f"step {index}"]
    group.futures.clear()
    group.run()
    assert group.peak <= FEW
    group.check_done()


def test_a_backlog_below_the_setting_holds_nothing_back() -> None:
    group = Graphs(**{"scheduler.unread_bytes": PARTS * SIZE})
    fold(group)
    group.run()
    assert group.peak == PARTS


def test_producers_wait_for_a_slow_first_part_too() -> None:
    group = Graphs()
    group.stuck.add("load 0")
    fold(group)
    group.run()
    assert group.peak <= FEW


def slow_round_trips(group: Graphs) -> None:
    group.table.set_run_time("load", 1000)
    group.table.set_run_time("step", 1000)
    for executor in group.table.executors.values():
        executor.round_trip_us, executor.was_idle = 100_000, False


def test_a_slow_round_trip_does_not_let_many_producers_pass() -> None:
    group = Graphs(1)
    fold(group)
    slow_round_trips(group)
    group.finish_large(group.runs[0])
    assert 1 <= sum(run.function == "load" for run in group.nodes[0].open) <= 2


def test_a_slow_round_trip_does_not_let_many_pass_that_come_before_their_consumers() -> None:
    group = Graphs(1)
    group.loads("earlier ", parts=1)
    group.run()
    slow_round_trips(group)
    for index in range(PARTS):
        group.needs(f"load {index}", name="load")
        group.needs(f"step {index}", f"load {index}", name="step")
    assert 1 <= len(group.nodes[0].open) <= 2


def test_a_producer_that_its_executor_returns_does_not_wait_behind_later_ones() -> None:
    group = Graphs()
    group.stuck |= {"load 0", "load 1"}
    fold(group)
    group.run()
    assert group.held
    assert ids(group.end(group.runs[1], pb.Outcome.RETURNED))[:1] == ["load 1"]


def needs_all(group: Graphs) -> None:
    group.needs("sum", *group.each("clean", group.loads()))


def anomaly(group: Graphs) -> None:
    parts = group.loads()
    group.needs("mean", *group.each("sum", parts))
    for part in parts:
        group.needs(f"anomaly of {part}", part, "mean")


def only_futures(group: Graphs) -> None:
    group.release = lambda *ids, all_others=False: None  # type: ignore[method-assign]
    group.loads()


def backwards(group: Graphs) -> None:
    group.fold(group.loads()[::-1])


def delayed(group: Graphs) -> None:
    group.each("write", group.loads(), delay_s=3600, detached=True)


def without_executors(group: Graphs) -> None:
    group.table.to_add["gpu"] = ""
    group.each("infer", group.loads(), kind="gpu")


def behind_a_lock_of_another_call(group: Graphs) -> None:
    parts = group.loads()
    group.needs("first", parts[-1], name="write", lock="file")
    group.each("write", parts, lock="file")


@pytest.mark.parametrize(
    "graph",
    [needs_all, anomaly, only_futures, backwards, delayed, without_executors, behind_a_lock_of_another_call],
)
def test_results_that_no_running_call_leads_to_hold_nothing_back(graph: Callable[[Graphs], None]) -> None:
    group = Graphs()
    graph(group)
    group.run(until=lambda: group.held)
    assert not group.held and {f"load {index}" for index in range(PARTS)} <= {*ids(group.runs)}


@pytest.mark.slow
def test_folds_that_end_in_one_sum_run_side_by_side() -> None:
    group = Graphs(4)
    group.needs("sum", *[group.fold(group.loads(name), name) for name in "abc"])
    assert group.run() < PARTS + 5 and group.peak <= 3 * FEW


@pytest.mark.parametrize(
    "fields", [{"client_id": "another"}, {"depth": 1}, {"key": "shared"}, {"lock": "shared"}], ids=str
)
def test_calls_that_others_may_wait_for_are_not_held(fields: dict[str, Any]) -> None:
    group = stuck_fold()
    group.stuck |= {"busy 1", "busy 2"}
    busy = [*group.needs("busy 1"), *group.needs("busy 2")]
    group.needs("other", name="load", **fields)
    group.needs(
        "reader", "other", *["step 19"] * ("client_id" not in fields), client_id=fields.get("client_id", "")
    )
    assert ids(group.finish(busy[0])) == ["other"]


def test_a_call_that_only_its_future_waits_for_is_held_only_for_a_moment() -> None:
    group = stuck_fold()
    assert not group.needs("single", name="load")
    report = one_call(group.owner, "single", group.now)
    assert report is not None and report.waits_for.startswith("memory: ")
    assert ids(group.later(EARLY_S)) == ["single"]


def test_a_new_call_does_not_wait_for_consumers_without_a_backlog() -> None:
    group = Graphs()
    group.stuck.add("step 0")
    group.fold(group.loads(parts=3))
    group.run()
    assert ids(group.needs("single", name="load")) == ["single"]


def test_producers_go_on_while_the_reader_waits_for_nested_calls() -> None:
    group = stuck_fold()
    [reader] = [run for run in group.runs if run.id == "step 0"]
    group.report(group.tid(reader), least_depth=1)
    group.run()
    assert not group.held


@pytest.mark.slow
def test_a_reader_that_waits_unseen_for_a_producer_gets_it_in_the_end() -> None:
    group = stuck_fold()
    for left in reversed(range(len(group.held))):
        group.later(PATIENCE_S + 1)
        group.run()
        assert len(group.held) == left


@pytest.mark.slow
def test_steps_that_are_always_slow_do_not_let_more_and_more_producers_start() -> None:
    group = stuck_fold()
    group.stuck |= {f"step {index}" for index in range(20)}
    counts = []
    for index in range(4):
        for _ in range(3):
            group.later(PATIENCE_S + 1)
            group.run()
        counts.append(len(group.held))
        group.finish(next(run for run in group.runs if run.id == f"step {index}"))
        group.run()
    assert counts[0] - counts[-1] <= 3, "each of the three later steps makes room for one"


def test_all_producers_are_queued_again_when_they_have_become_the_slow_part() -> None:
    group = stuck_fold()
    group.stuck |= {*group.held}
    group.finish(next(run for run in group.runs if run.id == "step 0"))
    group.run()
    assert group.held
    group.later(UNBLOCKED_S + 1)
    assert not group.held


def test_a_lost_part_is_made_again_although_later_ones_wait() -> None:
    group = Graphs(2)
    group.join(9, ip=ip(1))
    group.fold(group.loads(retries=1), retries=1)
    group.run(until=lambda: "step 9" in ids(group.runs) and group.held and len(group.nodes[9].open) == 0)
    group.lose(9)
    group.run()
    assert any(ids(group.runs).count(f"load {index}") == 2 for index in range(PARTS))
    group.check_done()


@pytest.mark.parametrize("from_snapshot", [False, True])
def test_producers_wait_again_after_a_restart(from_snapshot: bool) -> None:
    group = Graphs()
    fold(group)
    group.run(until=lambda: "step 9" in ids(group.runs))
    group.restart(from_snapshot=from_snapshot)
    group.confirm()
    group.release(*[call.id for call in group.owner.blobs.of])  # the journal has no futures
    group.run()
    assert group.peak <= FEW
    group.check_done()


def test_waiting_producers_can_be_cancelled_and_count_as_waiting_calls() -> None:
    group = stuck_fold(**{"scheduler.max_waiting_calls": 45})
    with pytest.raises(QueueFullError):
        for index in range(45 - 19 - len(group.held) + 1):
            group.needs(f"more {index}", "step 0")
    for id in [*reversed(group.calls)]:
        group.cancel(id)
    group.finish(next(run for run in group.runs if run.id == "step 0"))
    group.check_done()


def test_why_names_the_unread_results_and_their_reader() -> None:
    group = stuck_fold()
    report = one_call(group.owner, "load 19", group.now)
    assert report is not None and report.state == "waiting"
    assert report.waits_for == (
        "memory: 5 large results with 625.0 MB are unread behind call step 0 of step (scheduler.unread_bytes)"
    )


@pytest.mark.heavy
@pytest.mark.slow
def test_random_graphs_end_without_any_time_out() -> None:
    with_held = 0
    for seed in range(10):
        rng, group = random.Random(seed), Graphs(3, **{"scheduler.unread_bytes": 0})
        group.owner.rules.set_limit("disk", LimitSettings(1, 0, 0.0))
        options: list[dict[str, Any]] = [{}] * 5 + [{"limit": "disk"}, {"lock": "file"}, {"priority": 1}]
        parts, made = [f"load {index}" for index in range(25)], ["first"]
        group.needs("first")
        for part in parts:
            group.needs(part, name="load", **rng.choice(options))
        for index, part in zip(
            itertools.count(), sorted(parts, key=lambda each: int(each[5:]) + 5 * rng.random())
        ):
            inputs = {part, *rng.choices(made[-2:] + [rng.choice(parts)] * (seed % 2), k=rng.randrange(1, 3))}
            group.needs(
                f"call {index}", *sorted(inputs), name=rng.choice(["f", "f", "clean"]), **rng.choice(options)
            )
            made.append(f"call {index}")
        group.run(until=lambda group=group: group.held)  # type: ignore[misc]
        with_held += bool(group.held)
        group.run()
        group.check_done()
    assert with_held >= 5
