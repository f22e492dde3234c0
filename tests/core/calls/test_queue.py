"""Which waiting call is next."""

from __future__ import annotations

import random
from typing import Any

import pytest

from ray_sched.core.calls.call import Call
from ray_sched.core.calls.programs import detached
from ray_sched.core.calls.queue import MAX_TAKEN_BYTES, WaitingCalls
from tests.core.work import steps_of
from tests.world.messages import header


class Waiting(WaitingCalls):
    def __init__(self) -> None:
        super().__init__()
        self.queue = self.lanes["cpu"].any
        self.calls: dict[str, Call] = {}

    def put(self, ids: str, name: str = "f", *, first: bool = False, size: int = 1, **fields: Any) -> None:
        calls = [Call(id, header(name, **fields), bytes(size), len(self.calls)) for id in ids.split()]
        self.calls.update({call.id: call for call in calls})
        self.add(self.queue, calls, first)

    def next(self, most: int = 1, run_us: int = 0) -> list[Call]:
        account = self.queue.line_of(first := self.queue.first()).account
        calls = self.take(self.queue, first, most)
        account.on_turn()
        account.add(run_us)
        return calls

    def batches(self, most: int = 1) -> list[str]:
        """Take all calls."""
        taken = []
        while self.count:
            taken.append(" ".join(call.id for call in self.next(most)))
        assert (self.bytes, self.number, self.queue.deepest, [*self]) == (0, {}, -1, [])
        return taken


@pytest.fixture
def waiting() -> Waiting:
    return Waiting()


def test_clients_and_functions_take_turns(waiting: Waiting) -> None:
    waiting.put("a0 a1 a2", client_id="a")
    waiting.put("b0", client_id="b")
    waiting.put("other", "g", client_id="a")
    assert waiting.batches() == ["a0", "b0", "other", "a1", "a2"]


def test_many_functions_give_a_client_no_more_turns(waiting: Waiting) -> None:
    for number in range(100):
        waiting.put(f"{number}", f"closure {number}", client_id="greedy")
    waiting.put("other", client_id="other")
    assert waiting.batches()[:3] == ["0", "other", "1"]


def test_depth_orders_the_calls_of_one_program_and_priority(waiting: Waiting) -> None:
    waiting.put("outer")
    waiting.put("other", client_id="other")
    waiting.put("inner", depth=1)
    waiting.put("innermost", depth=2)
    waiting.put("urgent", priority=9)
    assert waiting.batches() == ["urgent", "innermost", "other", "inner", "outer"]


def test_nested_calls_and_jobs_belong_to_the_program_at_their_root(waiting: Waiting) -> None:
    root, other = "a" * 16, "b" * 16
    for number in range(2):
        waiting.put(f"{root}-executor{number}-1", client_id=f"executor {number}")
    waiting.put(f"{detached(root)}-1", client_id="root")
    waiting.put(f"{other}-1 {other}-2", client_id="other")
    assert "".join(id[0] for id in waiting.batches()) == "ababa"


def test_the_lower_priorities_take_turns_in_an_eighth_of_the_time(waiting: Waiting) -> None:
    for priority in 5, 0, -1:
        waiting.put(" ".join(f"{priority}:{number}" for number in range(2000)), priority=priority)
    taken = []
    while len(taken) < 1500:
        priority = waiting.queue.first().header.priority
        waiting.next(run_us=100_000 if priority == 5 else 500_000)
        taken.append(priority)
    assert set(taken[:70]) == {5}
    assert taken.count(5) / 5 / 7 == pytest.approx(taken.count(0) + taken.count(-1), abs=2)
    assert taken.count(0) == pytest.approx(taken.count(-1), abs=1)


def test_a_high_priority_that_cannot_run_does_not_starve_the_lowest(waiting: Waiting) -> None:
    waiting.add(waiting.lanes["cpu"].native, [Call("stuck", header(priority=9), b"", 0)])
    waiting.put("lowest")
    waiting.put(" ".join(map(str, range(20))), priority=5)
    assert "lowest" in [waiting.next(run_us=1_000_000)[0].id for _ in range(8)]


def test_a_batch_has_calls_with_one_header_that_follow_each_other(waiting: Waiting) -> None:
    waiting.put("1 2")
    waiting.put("3 4")
    waiting.put("5", retries=1)
    waiting.put("6")
    assert waiting.batches(3) == ["1 2 3", "4", "5", "6"]


def test_a_batch_is_one_turn(waiting: Waiting) -> None:
    waiting.put("a0 a1 a2", client_id="a")
    waiting.put("b0 b1 b2", client_id="b")
    assert waiting.batches(2) == ["a0 a1", "b0 b1", "a2", "b2"]


def test_large_arguments_end_a_batch(waiting: Waiting) -> None:
    waiting.put("1 2 3", size=MAX_TAKEN_BYTES // 2)
    assert waiting.batches(100) == ["1 2", "3"]


def test_calls_that_come_back_are_first_in_their_order(waiting: Waiting) -> None:
    waiting.put("3")
    waiting.put("1 2", first=True)
    assert waiting.batches() == ["1", "2", "3"]


@pytest.mark.parametrize("removed", "123")
@pytest.mark.parametrize("most", [1, 3])
def test_a_removed_call_is_not_taken(waiting: Waiting, removed: str, most: int) -> None:
    waiting.put("1 2 3")
    for _ in range(2):
        waiting.remove(waiting.calls[removed])
    others = [id for id in "123" if id != removed]
    assert (waiting.count, waiting.bytes, [call.id for call in waiting]) == (2, 2, others)
    assert " ".join(waiting.batches(most)).split() == others


def test_a_priority_for_each_call_costs_the_same_in_a_long_queue() -> None:
    def steps_for_each(number: int) -> float:
        waiting = Waiting()
        for priority in range(number):
            waiting.put(f"{priority}", priority=priority)

        def take_all() -> None:
            while waiting.count:
                assert [*waiting.queue.heads()]
                waiting.next(run_us=300_000)

        return steps_of(take_all) / number

    assert steps_for_each(2000) < 1.2 * steps_for_each(200)


def test_the_highest_of_many_priorities_is_next_while_calls_come_and_go(waiting: Waiting) -> None:
    rng = random.Random(1)
    for number in range(3000):
        waiting.put(f"{number}", priority=rng.randrange(-20, 20))
        if rng.random() < 0.2:
            waiting.remove(rng.choice([*waiting]))
        while waiting.count and rng.random() < 0.42:
            expected = min(waiting, key=lambda call: (-call.header.priority, call.came_at))
            assert waiting.next() == [expected]


def test_the_deepest_call_is_found_behind_many_priorities(waiting: Waiting) -> None:
    for priority in range(100):
        waiting.put(f"{priority}", priority=priority)
    waiting.put("inner", depth=1, priority=-1)
    assert waiting.calls["inner"] in waiting.queue.heads()


def test_a_call_without_a_priority_is_found_behind_many_priorities(waiting: Waiting) -> None:
    for priority in range(100):
        waiting.put(f"{priority}", priority=priority)
    assert waiting.calls["0"] in waiting.queue.heads()
