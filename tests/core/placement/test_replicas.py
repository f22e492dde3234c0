"""Functions with `setup`: the Ingress's numbers of replicas, together with the Policy's pins."""

from __future__ import annotations

import random
from typing import Any

from ray_sched.core.catalog.function_settings import FunctionSettings, private_name
from ray_sched.core.executing.requests import RunRequest
from ray_sched.core.pins.events import Effect, SendPin, SendRestart, SendUnpin, answer_name
from ray_sched.core.pins.pinning import REPORT_S, Pinning
from ray_sched.core.placement.executor_table import ExecutorTable
from ray_sched.core.placement.replicas import IDLE_S, LINGER_S, ReplicasWanted
from ray_sched.core.placement.scaling import needed_by_calls
from ray_sched.wire.internal_pb2 import RunTime
from tests.core.checks import check_pins
from tests.world.group import Group
from tests.world.messages import functions, header, ids

PIN_TIMEOUT_S = 10.0
PRIVATE = private_name("f~1", FunctionSettings(replicas=1, program="program"))


class Models(Group):
    """A group with a Policy. An executor loads from its pin on, until the test says that it is `ready`."""

    def __init__(self, executors: int, load_s: float = 20.0, **replicas: int) -> None:
        self.loading: dict[int, str] = {}
        self.load_us = int(load_s * 1e6)
        self.public: dict[str, FunctionSettings] = {}
        self.programs = {"program"}
        self.failing: set[str] = set()
        self.refusing: dict[int, set[str]] = {}
        """The pins that the present process of an executor refuses."""
        self.restarted: list[int] = []
        self.busy = 0.0
        self.pinning: Pinning | None = None
        super().__init__(executors)
        self.start_policy()
        for name, number in replicas.items():
            self.register(name, number)

    def _learn(self) -> None:
        self.dispatcher.functions.replicas.is_running = self.programs.__contains__
        super()._learn(self.public)

    def start_policy(self, silent: int | None = None) -> None:
        self.known = ExecutorTable(self.config)
        self.pinning = Pinning(
            self.known, random.Random(1), functions_per_executor=0, pin_timeout_s=PIN_TIMEOUT_S, settle_s=1.0
        )
        self.pinning.recall(
            [(n.status.address, f) for n in self.nodes.values() for f in n.status.functions], self.now
        )
        for tid in self.nodes.keys() - {silent}:
            self.known.on_status(self.nodes[tid].status, self.now)
        self.carry_out(self.pinning.reconcile({}, (), self.now, self.now))

    def register(self, name: str, replicas: int, version: int = 1) -> None:
        self.public[name] = FunctionSettings(replicas=replicas, version=version)
        self.later(0.5)

    def report(self, tid: int, **load: Any) -> list[RunRequest]:
        status = self.nodes[tid].status
        load["setup_times"] = [
            RunTime(function=pin, microseconds=self.load_us, has_failed=pin in self.failing)
            for pin in status.functions
        ]
        load["busy"] = self.busy if status.functions else 0.0
        if tid in self.loading:
            load |= {"loading": self.loading[tid], "open": 1}
        return super().report(tid, **load)

    def later(self, seconds: float) -> list[RunRequest]:
        assert self.pinning is not None
        until, runs = self.now + seconds, []
        while self.now < until:
            runs += super().later(min(1.0, until - self.now))
            wanted = self.dispatcher.functions.wanted(self.now) or ReplicasWanted({})
            self.carry_out(self.pinning.want(wanted, self.now))
            self.carry_out(self.pinning.tick(self.now))
        return runs

    def carry_out(self, effects: list[Effect]) -> None:
        assert self.pinning is not None
        for effect in effects:
            if isinstance(effect, SendRestart):
                self.restarted.append(effect.address[1])
            elif isinstance(effect, SendPin) and effect.function in self.refusing.get(effect.address[1], ()):
                name = answer_name(effect.address, effect.function)
                self.carry_out(self.pinning.on_answer(False, name, self.now, is_refused=True))
            elif isinstance(effect, SendPin):
                assert effect.has_setup
                assert self.loading.setdefault(effect.address[1], effect.function) == effect.function
                self.report(effect.address[1])
            elif isinstance(effect, SendUnpin):
                self.table.unpinned(effect.address, effect.function)
                self.set_pins(effect.address[1], {*self.pins(effect.address[1])} - {effect.function})

    def pins(self, tid: int) -> tuple[str, ...]:
        return self.nodes[tid].status.functions

    def all_pins(self) -> list[tuple[str, ...]]:
        return [*map(self.pins, self.nodes)]

    def set_pins(self, tid: int, pins: set[str]) -> list[RunRequest]:
        assert self.pinning is not None
        status = self.nodes[tid].status = self.nodes[tid].status._replace(functions=tuple(sorted(pins)))
        runs = self.report(tid)
        self.known.on_status(status, self.now)
        self.carry_out(self.pinning.on_status(status.address, status.functions, self.now))
        check_pins(self.pinning)
        return runs

    def ready(self, *tids: int) -> list[RunRequest]:
        assert self.pinning is not None
        runs = []
        for tid in tids or [*self.loading]:
            pin = self.loading.pop(tid)
            runs += self.set_pins(tid, {*self.pins(tid), pin})
            self.carry_out(self.pinning.on_answer(True, answer_name(("10.0.0.1", tid), pin), self.now))
        return runs

    def kill(self, tid: int, *refused: str) -> None:
        """Kill an executor. Its next process reports after a second, and refuses these pins."""
        assert self.pinning is not None
        node = self.nodes[tid]
        self.loading.pop(tid, None)
        self.refusing[tid] = {*refused}
        node.status, node.is_cut = node.status._replace(functions=()), True
        self.table.died(node.status.address)
        self.known.died(node.status.address)
        self.carry_out(self.pinning.on_gone(node.status.address, self.now, returns=True))
        self.later(1)
        node.is_cut = False
        node.restart()
        self.set_pins(tid, set())


def test_calls_wait_for_a_long_load_and_delay_no_others_and_start_no_executors() -> None:
    group = Models(2, f=1)
    assert group.loading == {0: "f~v1"}
    assert group.submit(header(), *"abcdef") == group.later(3 * PIN_TIMEOUT_S) == []
    assert needed_by_calls(group.dispatcher.waiting, group.table, {}, group.now) == {"cpu": 2}
    assert group.loading == {0: "f~v1"}
    assert group.tids(group.call("other")) == [1]
    [run] = group.ready()
    assert (run.id, group.tid(run), run.header.pin) == ("a", 0, "f~v1")


def test_two_functions_stay_on_executors_of_their_own_and_other_calls_take_the_third() -> None:
    group = Models(3, f=1, g=1)
    group.ready()
    for _ in range(5):
        runs = group.call("f") + group.call("g") + group.call("other")
        assert group.tids(runs) == [0, 1, 2]
        for run in runs:
            group.finish(run)
        [run] = group.call(f"new at {len(group.runs)}")
        assert group.tid(run) == 2
        group.finish(run)
    group.later(2 * IDLE_S)
    assert group.all_pins() == [("f~v1",), ("g~v1",), ()]


def test_after_a_restart_the_other_replica_gets_all_calls_until_the_load_is_done() -> None:
    group = Models(2, f=2)
    group.ready()
    group.kill(0)
    assert group.loading == {0: "f~v1"}
    assert group.tids(group.submit(header(), "a", "b", "c") + group.finish(1)) == [1, 1]
    assert group.tids(group.ready()) == [0]


def test_a_lost_pin_waits_for_its_executor_rather_than_join_another_function() -> None:
    group = Models(2, f=1, g=1)
    group.ready()
    group.kill(0)
    assert group.loading == {0: "f~v1"}


def test_a_further_executor_loads_only_if_the_queue_takes_longer_and_leaves_when_it_is_idle() -> None:
    group = Models(4, load_s=5.0, f=1, g=1)
    group.ready()
    group.table.set_run_time("f", 1_000_000)
    group.submit(header(), *"abcde")
    group.later(0.5)
    assert not group.loading
    group.submit(header(), *map(str, range(100)))
    group.later(0.5)
    assert group.loading == {2: "f~v1", 3: "f~v1"}
    assert group.tids(group.ready()) == [2, 3]
    group.later(0.5)
    assert not group.loading, "the last executor has another function"
    while busy := [tid for tid, node in group.nodes.items() if node.open]:
        group.finish(busy[0])
    group.later(2 * IDLE_S + 2)
    assert sorted(group.all_pins()) == [(), (), ("f~v1",), ("g~v1",)]


def test_new_code_loads_on_one_executor_while_the_old_one_serves() -> None:
    group = Models(2, f=2)
    group.ready()
    group.register("f", 2, version=2)
    assert group.loading == {0: "f~v2"}
    [old] = group.submit(header(), "a", "b")
    assert (group.tid(old), old.header.pin) == (1, "f~v1")
    group.restart()
    group.later(2)
    [new] = group.ready()
    assert (group.tid(new), new.header.pin) == (0, "f~v2")
    group.finish(old)
    group.later(1)
    group.ready()
    assert group.all_pins() == [("f~v2",), ("f~v2",)]


def test_a_private_function_is_pinned_from_its_first_call_until_its_program_ends() -> None:
    group = Models(2)
    group.call(PRIVATE)
    [wanted] = [event for event in group.events if isinstance(event, ReplicasWanted)]
    assert [*wanted.numbers.values()] == [1], "the Policy hears it before the next heartbeat"
    group.later(0.5)
    group.finish(*group.ready())
    group.restart()
    group.start_policy()
    group.later(2 * IDLE_S)
    assert (group.all_pins(), group.loading) == ([(PRIVATE,), ()], {})
    group.programs.clear()
    group.later(LINGER_S + 1)
    assert group.all_pins() == [(), ()]
    assert group.dispatcher.functions.wanted(group.now) is None


def test_a_private_function_that_was_defined_anew_loses_its_pin() -> None:
    group, new = Models(2), PRIVATE.replace("~1", "~2")
    for name in PRIVATE, new:
        group.call(name)
        group.later(0.5)
        group.finish(*group.ready())
    group.later(IDLE_S + 1)
    assert group.all_pins() == [(), (new,)]


def test_a_setup_that_ends_its_executors_fails_its_calls_and_only_a_new_call_tries_again() -> None:
    group = Models(1, f=1)
    group.call(id="first")
    for _ in range(2):
        group.kill(0)
        group.later(1)
    assert "the setup of 'f' has ended 2 or more executors in a row" in group.error("first")
    group.later(5)
    assert not group.loading
    group.call(id="second")
    group.later(2)
    assert ids(group.ready()) == ["second"]


def test_a_pin_that_its_executor_does_not_begin_goes_to_another_one() -> None:
    group = Models(2, f=1)
    del group.loading[0]
    group.call()
    group.later(PIN_TIMEOUT_S + 2)
    assert group.loading == {1: "f~v1"}
    assert functions(group.ready()) == ["f"]


def test_a_new_version_whose_setup_fails_leaves_the_old_one_serving_and_tries_again() -> None:
    group = Models(2, f=1)
    group.ready()
    group.later(1)
    group.failing.add("f~v2")
    group.register("f", 1, version=2)
    group.ready()
    group.later(IDLE_S / 2)
    [run] = group.call()
    assert run.header.pin == "f~v1"
    group.finish(run)
    group.later(IDLE_S / 2 + 5)
    assert [*group.loading.values()] == ["f~v2"]
    group.failing.clear()
    group.ready()
    assert [run.header.pin for run in group.call()] == ["f~v2"]


def test_replicas_follow_a_lasting_load_although_no_call_waits() -> None:
    def call_for(seconds: int, busy: float) -> int:
        group.busy = busy
        for _ in range(2 * seconds):
            for run in group.call():
                group.finish(run)
            group.later(0.5)
            group.ready()
        return sum(map(len, group.all_pins()))

    group = Models(3, f=1)
    group.ready()
    assert call_for(30, busy=0.6) == 1
    assert call_for(10, busy=0.95) == 1  # a load takes 20 s
    assert call_for(15, busy=0.95) == 2
    assert call_for(2 * int(IDLE_S), busy=0.45) == 2
    assert call_for(2 * int(IDLE_S), busy=0.2) == 1


def test_a_restarted_policy_pins_nothing_while_an_executor_that_had_the_function_has_not_reported() -> None:
    group = Models(3, f=2)
    group.ready()
    group.start_policy(silent=1)
    group.later(5)
    assert not group.loading
    group.set_pins(1, {"f~v1"})
    group.later(2 * REPORT_S)
    assert (group.loading, group.all_pins()) == ({}, [("f~v1",), ("f~v1",), ()])

    group.start_policy(silent=1)
    group.later(REPORT_S + 1)
    assert group.loading == {2: "f~v1"}
