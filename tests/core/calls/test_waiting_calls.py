"""Which executor gets a call, and which call is next, if the executors report their load."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from ray_sched.config import PolicyConfig
from ray_sched.core.calls.call_messages import CALL, TRIGGER
from ray_sched.core.calls.dispatch import NO_EXECUTOR_S, Dispatched
from ray_sched.core.calls.waiting_calls import WaitingCall, WaitingCalls
from ray_sched.core.catalog.dag_plans import plan_of
from ray_sched.core.placement.executor import Address, Executor, Status
from ray_sched.core.placement.executor_table import COUNT_MASK
from ray_sched.errors import NoResourcesError, NoSuchDagError
from ray_sched.reference import CloudburstReference
from ray_sched.serialization.values import to_value
from ray_sched.wire import cloudburst_pb2 as cb
from tests.core.checks import check_table
from tests.core.tables import Scheduler
from tests.dags import dag

CHAIN, DIAMOND, ON_GPU = "chain", "diamond", "on GPU"


class Group(Scheduler):
    """A dispatcher, and executors that run their calls in order and report their load."""

    def __init__(self, executors: int = 0, policy: str = "locality", **limits: int) -> None:
        dags = (
            dag(CHAIN, "a->b->c"),
            dag(DIAMOND, "a->b->d", "a->c->d"),
            dag(ON_GPU, "g", gpu="g"),
        )
        super().__init__(*dags, policy=PolicyConfig(name=policy), local=False, **limits)
        self.now = 1.0
        self.received: dict[Address, int] = {}
        self.open: Counter[Address] = Counter()
        for tid in range(executors):
            self.join(("10.0.0.1", tid))

    def join(self, address: Address, *functions: str, kind: str = "cpu") -> Executor:
        self.table.on_status(Status(*address, functions, kind=kind), self.now)
        self.received[address] = 0
        self.report(address)
        return self.table.executors[address]

    def report(self, address: Address, least_depth: int = 0) -> None:
        self.table.on_load(address, self.received[address], self.open[address], least_depth, self.now)

    def call(self, name: str = "f", key: str = "", depth: int = 0, client: bytes = b"") -> list[int]:
        """Return the executors that get it; none if it waits."""
        call = cb.FunctionCall(name=name, response_key=key, depth=depth)
        return self.arrive(self.dispatcher.place(call, self.now, client))

    def call_dag(self, name: str, **arguments: object) -> list[int]:
        call = cb.DagCall(name=name)
        for function, argument in arguments.items():
            call.function_args[function].values.append(to_value(argument))
        return self.arrive(self.dispatcher.place_dag(call, self.now, 0.0))

    def arrive(self, dispatched: Dispatched) -> list[int]:
        """Deliver the messages, and return the thread number of the executor of each run."""
        runs = []
        for executor, kind, body in dispatched[1]:
            if kind != TRIGGER:
                message = (cb.FunctionCall if kind == CALL else cb.DagSchedule).FromString(body)
                assert message.number >> 32 == self.dispatcher.ingress
                self.received[executor.address] = message.number & COUNT_MASK
                self.open[executor.address] += 1
                runs.append(executor.tid)
        return runs

    def finish(self, tid: int, runs: int = 1) -> None:
        address = ("10.0.0.1", tid)
        self.open[address] -= runs
        self.report(address)

    def next(self) -> tuple[WaitingCall, list[int]]:
        found = self.dispatcher.next_waiting(self.now)
        assert found is not None, "no call has an executor with room"
        call, dispatched = found
        assert not isinstance(dispatched, Exception), dispatched
        return call, self.arrive(dispatched)


def test_each_executor_gets_one_call_and_further_ones_wait_in_order() -> None:
    group = Group(3)
    assert sorted(group.call()[0] for _ in range(3)) == [0, 1, 2]
    assert group.call(key="fourth") == group.call(key="fifth") == []
    assert group.dispatcher.next_waiting(group.now) is None
    group.finish(1)
    call, runs = group.next()
    assert (call.id, runs) == ("fourth", [1])
    assert group.dispatcher.next_waiting(group.now) is None
    group.finish(0)
    assert group.next()[0].id == "fifth"


def test_a_new_call_does_not_overtake_waiting_ones() -> None:
    group = Group(1)
    group.call()
    group.call(key="first")
    group.finish(0)
    assert group.call(key="second") == []
    assert group.next()[0].id == "first"


def test_clients_and_functions_take_turns() -> None:
    group = Group(1)
    group.call()
    for number in range(100):
        group.call(key=f"a{number}", client=b"a")
    group.call(key="b0", client=b"b")
    group.call(name="other", key="other0", client=b"a")
    served = []
    for _ in range(4):
        group.finish(0)
        served.append(group.next()[0].id)
    assert served == ["a0", "b0", "other0", "a1"]


def test_a_full_queue_refuses_all_but_nested_calls() -> None:
    group = Group(1, max_waiting_calls=2)
    for _ in range(3):
        group.call()
    with pytest.raises(NoResourcesError, match="the queue is full: 2 calls"):
        group.call()
    assert group.call(depth=1) == []


def test_while_a_function_waits_its_executor_gets_deeper_calls_the_deepest_first() -> None:
    group = Group(1)
    group.call(key="outer")
    group.call(key="next")
    group.call(key="inner", depth=1)
    group.call(key="innermost", depth=2)
    group.open["10.0.0.1", 0] -= 1  # a function that waits does not count as open
    group.report(("10.0.0.1", 0), least_depth=1)
    assert group.next()[0].id == "innermost"
    group.open["10.0.0.1", 0] -= 1
    group.report(("10.0.0.1", 0), least_depth=1)
    assert group.next()[0].id == "inner"
    group.open["10.0.0.1", 0] -= 1
    group.report(("10.0.0.1", 0), least_depth=1)
    assert group.dispatcher.next_waiting(group.now) is None
    group.report(("10.0.0.1", 0))
    assert group.next()[0].id == "next"


def test_a_chain_runs_on_one_executor_and_the_next_chain_on_another() -> None:
    group = Group(3)
    placed = [group.call_dag(CHAIN) for _ in range(3)]
    assert sorted(placed) == [[0], [1], [2]], "one message for each"
    assert group.call_dag(CHAIN) == []
    group.finish(2)
    call, runs = group.next()
    assert (call.name, runs) == (CHAIN, [2])


def test_the_functions_of_branches_get_an_executor_each() -> None:
    group = Group(4)
    assert sorted(group.call_dag(DIAMOND)) == [0, 1, 2, 3]
    assert group.call_dag(DIAMOND) == [], "all executors are busy"


def test_a_gpu_function_waits_for_a_gpu_executor() -> None:
    group = Group(1)
    assert group.call_dag(ON_GPU) == []
    group.join(("10.0.0.1", 7), kind="gpu")
    assert group.next()[1] == [7]
    assert group.call() == [0]


def test_an_idle_executor_that_has_the_code_is_preferred() -> None:
    group = Group(5)
    group.join(("10.0.0.1", 3), "f")
    assert group.call() == [3]
    (second,) = group.call()
    assert second != 3
    group.finish(second)
    assert group.call() == [second]


def test_the_round_robin_policy_chooses_among_executors_with_room() -> None:
    group = Group(3, policy="round-robin")
    seen = []
    for _ in range(6):
        seen += group.call()
        group.finish(seen[-1])
    assert len(set(seen)) > 1


def test_executors_with_cached_data_are_preferred() -> None:
    group = Group(4)
    near = group.join(("10.0.0.2", 9))
    group.table.cached_keys.set("10.0.0.2", ["k"])
    picks = Counter[int]()
    for _ in range(100):
        (tid, *_) = group.call_dag(CHAIN, b=CloudburstReference("k"))
        picks[tid] += 1
        address = ("10.0.0.2" if tid == near.tid else "10.0.0.1", tid)
        group.open[address] = 0
        group.report(address)
    assert picks[near.tid] > 70


def test_a_function_stays_on_its_executor_if_others_are_no_nearer_to_the_data() -> None:
    group = Group(4)
    group.table.cached_keys.set("10.0.0.1", ["k"])
    seen = set()
    for number in range(20):
        call = cb.FunctionCall(name="f", response_key=f"{number}")
        call.arguments.values.append(to_value(CloudburstReference("k")))
        (tid,) = group.arrive(group.dispatcher.place(call, group.now))
        seen.add(tid)
        group.finish(tid)
    assert len(seen) == 1


def test_calls_name_the_latest_version_of_the_code() -> None:
    group = Group(1)
    group.dispatcher.messages.set_code("a", 7)
    group.dispatcher.messages.set_code("a", 8)
    _, sends = group.dispatcher.place(cb.FunctionCall(name="a"), 1.0)
    assert cb.FunctionCall.FromString(sends[0][2]).code == 8
    group.arrive((_, sends))
    group.finish(0)
    _, sends = group.dispatcher.place_dag(cb.DagCall(name=CHAIN), 1.0, 0.0)
    (schedule,) = [cb.DagSchedule.FromString(body) for _, _, body in sends]
    assert schedule.whole and schedule.codes == {"a": 8}


def test_a_waiting_call_fails_if_its_dag_is_deleted() -> None:
    group = Group(1)
    group.call()
    group.call_dag(CHAIN)
    del group.plans[CHAIN]
    group.finish(0)
    call, error = group.dispatcher.next_waiting(1.0) or pytest.fail("it waits")
    assert call.name == CHAIN and isinstance(error, NoSuchDagError)


def test_new_calls_wait_for_executors_that_restart() -> None:
    group = Group(1)
    group.table.remove(("10.0.0.1", 0))
    assert group.call(key="one-shot") == group.call_dag(CHAIN) == []
    group.join(("10.0.0.1", 0))
    assert group.next()[1] == [0]
    group.table.remove(("10.0.0.1", 0))
    group.now += NO_EXECUTOR_S
    with pytest.raises(NoResourcesError, match="no executor is known"):
        group.call()


def test_calls_fail_if_no_executor_comes_for_a_minute() -> None:
    group = Group(1)
    group.call()
    group.call(key="waits")
    group.table.remove(("10.0.0.1", 0))
    assert list(group.dispatcher.take_expired(1.0)) == []
    assert list(group.dispatcher.take_expired(NO_EXECUTOR_S)) == []
    ((call, error),) = group.dispatcher.take_expired(NO_EXECUTOR_S + 1.0)
    assert call.id == "waits" and isinstance(error, NoResourcesError)


def test_a_restarted_dispatcher_continues_with_the_waiting_calls_whatever_its_limits_are() -> None:
    killed = Group(1)
    killed.call()
    killed.call(key="one-shot")
    killed.call_dag(CHAIN)
    left = [*killed.dispatcher.waiting]
    group = Group(2, first_number=10, max_waiting_calls=1)
    group.dispatcher.restore(left, 0.5)
    assert group.dispatcher.waiting.unsaved == []
    assert {group.next()[0].name for _ in left} == {"f", CHAIN}


class Life(RuleBasedStateMachine):
    """No call is lost or sent twice, and none waits while an executor is idle."""

    def __init__(self) -> None:
        super().__init__()
        self.group = Group(2)
        self.accepted = 0
        self.sent = Counter[str]()

    def note(self, dispatched: Dispatched) -> None:
        self.group.arrive(dispatched)
        if dispatched[1]:
            self.sent[dispatched[0]] += 1

    def drain(self) -> None:
        while (found := self.group.dispatcher.next_waiting(self.group.now)) is not None:
            assert not isinstance(found[1], Exception)
            self.note(found[1])

    @rule(name=st.sampled_from("fgh"), client=st.sampled_from([b"1", b"2"]), depth=st.integers(0, 2))
    def call(self, name: str, client: bytes, depth: int) -> None:
        self.accepted += 1
        call = cb.FunctionCall(name=name, response_key=str(self.accepted), depth=depth)
        self.note(self.group.dispatcher.place(call, self.group.now, client))
        self.drain()

    @rule(name=st.sampled_from([CHAIN, DIAMOND]))
    def call_dag(self, name: str) -> None:
        self.accepted += 1
        call = cb.DagCall(name=name, output_key=str(self.accepted))
        self.note(self.group.dispatcher.place_dag(call, self.group.now, 0.0))
        self.drain()

    @precondition(lambda self: any(self.group.open.values()))
    @rule(data=st.data())
    def finish(self, data: st.DataObject) -> None:
        busy = sorted(address for address, runs in self.group.open.items() if runs)
        self.group.finish(data.draw(st.sampled_from(busy))[1])
        self.drain()

    @rule(function=st.sampled_from("fgabcd"), run_us=st.sampled_from([50, 400, 5000]))
    def run_time(self, function: str, run_us: int) -> None:
        self.group.table.set_run_time(function, run_us)

    @invariant()
    def nothing_is_lost_or_idle(self) -> None:
        group = self.group
        check_table(group.table)
        assert set(self.sent.values()) <= {1}
        assert len(self.sent) + group.dispatcher.waiting.count == self.accepted
        assert group.dispatcher.waiting.count == len(list(group.dispatcher.waiting))
        if group.dispatcher.waiting.count:
            idle = [each for each in group.table.executors.values() if not group.open[each.address]]
            assert [each.is_reserved for each in idle] in ([], [True])


Life.TestCase.settings = settings(max_examples=50, stateful_step_count=40)
TestLife = Life.TestCase


def test_a_dag_without_a_gpu_executor_for_one_function_occupies_no_other_executor() -> None:
    group = Group(1)
    group.plans["both"] = plan_of(dag("both", "a->g", gpu="g"))
    for _ in range(3):
        with pytest.raises(NoResourcesError, match="GPU"):
            group.call_dag("both")
    assert group.call() == [0]


def test_a_waiting_call_runs_if_its_dag_is_replaced_by_one_for_gpu_executors() -> None:
    group = Group(1)
    group.join(("10.0.0.2", 0), kind="gpu")
    for _ in range(3):
        group.call_dag(CHAIN)
    group.call_dag(ON_GPU)
    group.plans[CHAIN] = plan_of(dag(CHAIN, "g", gpu="g"))
    group.received, group.open = {e.address: e.sent for e in group.table.executors.values()}, Counter()
    group.report(("10.0.0.1", 0))
    assert group.dispatcher.next_waiting(group.now) is None, "the GPU executor is busy"
    group.report(("10.0.0.2", 0))
    found = group.dispatcher.next_waiting(group.now)
    assert found is not None and not isinstance(found[1], NoResourcesError)


def test_a_chain_takes_the_time_of_all_its_functions() -> None:
    group = Group(1)
    for name, run_us in (("a", 2000), ("b", 50), ("c", 50)):
        group.table.set_run_time(name, run_us)
    assert group.call_dag(CHAIN)
    address = "10.0.0.1", 0
    group.received[address], group.open[address] = group.table.executors[address].sent, 1
    group.report(address)
    assert group.call() == []


def test_an_original_executor_that_replaces_one_of_ours_gets_calls() -> None:
    group = Group(1)
    address = "10.0.0.1", 0
    assert group.call() == [0]  # its end is never reported
    group.table.on_status(Status(*address, ()), group.now)
    group.table.on_no_load(address)
    _, ((executor, _, message),) = group.dispatcher.place(cb.FunctionCall(name="f"), group.now)
    assert executor.address == address and not cb.FunctionCall.FromString(message).number


def test_higher_priorities_come_first_but_every_eighth_call_has_a_lower_one() -> None:
    waiting = WaitingCalls(10_000, 2**30)
    for number in range(100):
        priority = 5 if number >= 10 else -number
        to = ("", "", "", False, "", False, "")
        call = WaitingCall(number, False, "f", "", b"", float(number), 0.0, to, priority=priority)
        waiting.add(waiting.lanes["cpu"].one_shot, call)
    taken = [waiting.take(waiting.lanes["cpu"].one_shot) for _ in range(100)]
    numbers = [call.number for call in taken if call is not None]
    assert numbers[:7] == [10, 11, 12, 13, 14, 15, 16]
    assert numbers[7] == 0, "the oldest call with a lower priority"
    assert numbers.index(9) < 90 and sorted(numbers) == list(range(100))


def test_a_cancelled_call_is_not_taken() -> None:
    waiting = WaitingCalls(10, 2**30)
    for number in range(3):
        to = (f"id {number}", "", "", False, "", False, "tcp://127.0.0.1:1")
        waiting.add(
            waiting.lanes["cpu"].dags, WaitingCall(number, True, "d", f"id {number}", b"x", 0.0, 0.0, to)
        )
    assert [call.number for call in waiting.cancel("id 1")] == [1]
    assert waiting.cancel("id 1") == waiting.cancel("another") == []
    assert (waiting.count, waiting.bytes, [call.number for call in waiting]) == (2, 2, [0, 2])
    taken = [waiting.take(waiting.lanes["cpu"].dags) for _ in range(3)]
    assert [call and call.number for call in taken] == [0, None, 2]


def test_all_calls_of_a_program_are_cancelled_together() -> None:
    waiting = WaitingCalls(10, 2**30)
    programs = "a" * 16, "b" * 16
    for number, id in enumerate([f"{program}-{call}" for call in ("1", "2.1") for program in programs]):
        to = (id, "", "", False, "", False, "tcp://127.0.0.1:1")
        waiting.add(waiting.lanes["cpu"].one_shot, WaitingCall(number, False, "f", id, b"", 0.0, 0.0, to))
    assert waiting.has(f"{programs[0]}-2")
    assert [call.number for call in waiting.cancel(programs[0])] == [0, 2]
    assert [call.number for call in waiting] == [1, 3]
