"""Rules of `Pinning` that the transcripts in `tests/scenarios` do not show."""

from __future__ import annotations

import random

import pytest

from ray_sched.config import PolicyConfig
from ray_sched.core.catalog.function_settings import CLOUDBURST_FUNCTION, NATIVE_FUNCTION
from ray_sched.core.executors.executor import Address, Pin, Status
from ray_sched.core.executors.executor_table import RESTART_S, ExecutorTable
from ray_sched.core.pins.events import (
    Effect,
    Forget,
    PinRequest,
    PinsDone,
    SendPin,
    SendUnpin,
    answer_name,
    parse_answer_name,
)
from ray_sched.core.pins.pinning import LATE_S, Pinning
from ray_sched.core.stats.history import serving
from tests.core.tables import config_of

TIMEOUT_S = 10.0
A, B, C = ("10.0.0.1", 0), ("10.0.0.2", 0), ("10.0.0.3", 0)


class Cluster:
    """Pins for executors that answer and report as the test says."""

    def __init__(self, *addresses: Address, local: bool = False, capacity: int = 1) -> None:
        self.now = 100.0
        self.table = ExecutorTable(config_of(PolicyConfig(), local=local, executor_timeout_s=1e9))
        self.pinning = Pinning(
            self.table,
            random.Random(1),
            functions_per_executor=capacity,
            pin_timeout_s=TIMEOUT_S,
            settle_s=1.0,
        )
        for address in addresses:
            self.status(address)

    def status(
        self, address: Address, *functions: str, kind: str = "cpu", running: bool = True
    ) -> list[Effect]:
        self.table.on_status(Status(*address, functions, running=running, kind=kind), self.now)
        if not running:
            return self.pinning.on_gone(address, self.now)
        return self.pinning.on_status(address, functions, self.now)

    def create(self, dag: str, *functions: str | PinRequest) -> list[Effect]:
        requests = [f if isinstance(f, PinRequest) else PinRequest(f) for f in functions]
        return self.pinning.create(dag, requests, self.now)[1]

    def answer(self, success: bool, pin: SendPin | None = None) -> list[Effect]:
        """An executor of ray_sched answers this pin. Without one, the Cloudburst executor with the oldest pin
        answers, and sends its status."""
        if pin:
            return self.pinning.on_answer(success, answer_name(pin.address, pin.function), self.now)
        pin_in_flight, *_ = self.pinning._pins_awaiting_status()
        executor = self.table.executors[pin_in_flight.address]
        functions = executor.functions | ({pin_in_flight.function} if success else set())
        effects = self.pinning.on_answer(success, "", self.now)
        return effects + self.status(executor.address, *functions, kind=executor.kind)

    def reconcile(self, *creating: str, **dags: str) -> list[Effect]:
        """The Scheduler lists its DAGs, each with one function."""
        requests = {dag: [PinRequest(function)] for dag, function in dags.items()}
        return self.pinning.reconcile(requests, creating, self.now, self.now)

    def later(self, seconds: float) -> list[Effect]:
        effects = []
        until = self.now + seconds
        while self.now < until:
            self.now = min(self.now + 1.0, until)
            effects += self.pinning.tick(self.now)
        return effects

    def holders(self, function: str) -> set[Address]:
        return {e.address for e in self.table.functions.get(function, ())}


def sent(effects: list[Effect]) -> SendPin:
    (pin,) = [effect for effect in effects if isinstance(effect, SendPin)]
    return pin


def finished(effects: list[Effect]) -> PinsDone:
    (end,) = [effect for effect in effects if isinstance(effect, PinsDone)]
    return end


# --- creating and deleting DAGs ---


def test_a_cancelled_creation_is_undone_even_if_the_executor_accepts_later() -> None:
    c = Cluster(A, B)
    transaction, effects = c.pinning.create("dag", [PinRequest("f")], c.now)
    pin = sent(effects)
    other = sent(c.create("other", "g"))  # it is not cancelled
    effects = c.pinning.cancel(transaction, "the client gave up", c.now)
    assert SendUnpin(pin.address, "f") in effects
    assert finished(effects).reason == "the client gave up"
    assert SendUnpin(pin.address, "f") in c.answer(True, pin)
    assert c.holders("f") == set()
    assert finished(c.answer(True, other)).dag == "other"


def test_a_function_is_not_pinned_where_its_unpin_could_overtake_the_pin() -> None:
    c = Cluster(A, local=True, capacity=0)
    c.answer(True, sent(c.create("dag", "f")))
    c.status(A, "f")
    assert SendUnpin(A, "f") in c.pinning.release("dag", c.now)
    assert c.create("dag", "f") == []
    other = sent(c.create("other", "g"))
    assert other.address == A
    c.answer(True, other)
    assert sent(c.status(A, "g")) == SendPin(A, "f", False)


def test_a_cloudburst_executor_gets_no_pin_until_it_has_unpinned_everything() -> None:
    c = Cluster(A, local=True, capacity=0)
    c.create("dag", "f")
    c.answer(True)
    c.status(A, "f")
    assert SendUnpin(A, "f") in c.pinning.release("dag", c.now)
    assert c.create("other", "g") == []
    assert sent(c.status(A)) == SendPin(A, "g", False)


def test_events_belong_to_the_request_that_creates_the_dag() -> None:
    c = Cluster(A, B)
    for address in (A, B):  # only executors that name themselves get the id
        c.pinning.on_answer(False, answer_name(address, "f"), c.now)
    with serving("r1"):
        first = sent(c.create("one", "f"))
    with serving("r2"):
        second = sent(c.create("two", "g"))
    assert (first.request, second.request) == ("r1", "r2")
    with serving("r3"):
        c.answer(True, first)
    c.answer(True, second)
    events = {id: [what for _, what in c.pinning.history.about(id)] for id in ("r1", "r2", "r3")}
    assert events["r1"][-1] == "all 1 pins of DAG one succeeded (request r1)"
    assert events["r2"][-1] == "all 1 pins of DAG two succeeded (request r2)"
    assert not events["r3"]
    c.status(first.address, running=False)
    assert c.pinning.history.about("one")[-1][1].endswith("is gone")  # not because of a request


# --- answers ---


def test_an_answer_counts_only_for_the_pin_that_it_names() -> None:
    c = Cluster(A)
    pin = sent(c.create("dag", "f"))
    assert c.answer(True, SendPin(B, "f", False)) == []
    assert c.answer(True, SendPin(A, "g", False)) == [SendUnpin(A, "g")]
    assert c.holders("f") == c.holders("g") == set()
    assert finished(c.answer(True, pin)).pins == (Pin("dag", "f", A),)


def test_an_executor_that_another_one_has_named_may_still_answer_anonymously() -> None:
    c = Cluster(A)
    c.pinning.on_answer(False, answer_name(A, "f"), c.now)
    c.create("one", "f")
    assert not c.pinning.on_answer(True, "", c.now)  # it seems to be another executor's
    assert finished(c.later(TIMEOUT_S)).reason
    c.status(A)
    sent(c.create("two", "f"))
    assert finished(c.answer(True)).pins == (Pin("two", "f", A),)


def test_the_status_of_a_cloudburst_executor_decides_about_its_pin() -> None:
    c = Cluster(A, B, C)
    first = sent(c.create("dag", "f")).address
    assert c.status(first) == []  # it may be older than the pin
    second = sent(c.pinning.on_answer(False, "", c.now)).address
    assert c.pinning.on_answer(False, "", c.now) == []  # any executor may have sent it
    third = sent(c.status(second)).address
    assert {first, second, third} == {A, B, C}
    assert finished(c.status(third, "f")).pins == (Pin("dag", "f", third),)


def test_a_rejection_counts_for_no_pin_that_may_be_accepted() -> None:
    c = Cluster(A, local=True, capacity=0)
    assert len(c.create("dag", "f", "g")) == 2
    assert c.status(A) == []
    assert c.pinning.on_answer(False, "", c.now) == []  # of f or g
    assert "no executor accepted 'g'" in finished(c.status(A, "f")).reason


@pytest.mark.parametrize("name", ["", "x", "1.2.3.4/f", "1.2.3.4:x/f", ":1/f", "550e8400-e29b"])
def test_names_that_are_no_executors(name: str) -> None:
    assert parse_answer_name(name) == (None, "")


def test_answer_names_round_trip() -> None:
    assert parse_answer_name(answer_name(("10.0.0.1", 12), "a/b:c")) == (("10.0.0.1", 12), "a/b:c")


# --- lost pins ---


def test_pins_without_an_executor_wait_for_one_that_ray_restarts_but_not_forever() -> None:
    c = Cluster(A)
    c.create("old", "f")
    for returns_in_time in (True, False):
        c.answer(True)
        c.table.died(A)
        assert c.pinning.on_gone(A, c.now, returns=True) == []
        assert c.create("new", "g") == []
        assert c.later(1.0) == []
        effects = c.status(A) if returns_in_time else c.later(5.0)
        assert "no free executor" in finished(effects).reason
        assert (SendPin(A, "f", False) in effects) == returns_in_time


def test_a_pin_waits_for_other_executors_that_ray_restarts() -> None:
    c = Cluster(A, B)
    first = sent(c.create("dag", "f")).address
    other = B if first == A else A
    for address in (other, first):
        c.table.died(address)
        assert c.pinning.on_gone(address, c.now, returns=True) == []
    assert sent(c.status(other)).address == other


def test_pins_are_spread_again_after_busy_actors_have_not_answered() -> None:
    c = Cluster(A, B, C, local=True, capacity=0)
    for address in (A, B, C):
        c.pinning.on_actor(address)
    c.create("dag", *"fghijk")
    again = [effect.address for effect in c.later(TIMEOUT_S) if isinstance(effect, SendPin)]
    assert len({*again}) == 3


# --- lists of all DAGs, and restarts ---


def test_a_list_of_all_dags_corrects_the_pins() -> None:
    c = Cluster(A, B, C)
    for dag in ("kept", "gone"):
        c.create(dag, dag)
        c.answer(True)
    awaited = sent(c.create("creating", "f"))
    c.now += 1.0
    effects = c.reconcile("creating", kept="kept", missed="missed")
    assert [effect.function for effect in effects if isinstance(effect, SendUnpin)] == ["gone"]
    finished(c.answer(True, awaited))
    assert sent(c.later(2.0)).function == "missed"


def test_a_list_of_all_dags_does_not_change_what_is_newer() -> None:
    c = Cluster(A, B)
    as_of = c.now
    c.now += 0.1
    c.create("new", "f")
    c.answer(True)
    assert c.pinning.reconcile({}, [], as_of, c.now) == []
    c.pinning.release("new", c.now)
    c.status(A)
    c.status(B)
    assert c.pinning.reconcile({"new": [PinRequest("f")]}, [], as_of, c.now) == []
    assert c.later(2.0) == []


def test_after_a_restart_nothing_is_pinned_or_unpinned_before_the_dags_are_known() -> None:
    c = Cluster(A, B)
    c.pinning.recall([(A, "f")], c.now)
    assert c.status(A, "f") == []
    assert c.create("new", "g") == []
    assert c.later(3.0) == []
    assert c.reconcile("new", dag="f") == [SendPin(B, "g", False)]
    assert c.pinning.held() == [Pin("dag", "f", A)]


def test_after_a_restart_functions_that_no_dag_needs_are_unpinned_but_not_other_schedulers() -> None:
    c = Cluster(A, B)
    c.pinning.recall([(A, "f")], c.now)
    c.status(A, "f")
    c.status(B, "f")
    assert c.reconcile() == [SendUnpin(A, "f")]
    c.later(2.0)
    assert c.status(A, "f") == [SendUnpin(A, "f")]
    assert c.status(B, "f") == []


# --- functions that no DAG needs ---


def test_a_status_proves_an_unpin_only_if_it_is_newer_than_the_pin() -> None:
    c = Cluster(A)
    c.answer(True, sent(c.create("dag", "f")))
    c.pinning.release("dag", c.now)
    assert c.status(A) == []  # the acceptance may have overtaken it
    assert c.status(A, "f") == [SendUnpin(A, "f")]
    assert c.status(A) == [Forget(A, "f")]


@pytest.mark.parametrize("names_itself", [True, False])
def test_only_a_rejection_with_a_name_proves_that_the_executor_does_not_have_the_function(
    names_itself: bool,
) -> None:
    c = Cluster(A)
    pin = sent(c.create("dag", "f"))
    assert (Forget(A, "f") in c.answer(False, pin if names_itself else None)) == names_itself
    assert c.status(A, "f") == ([] if names_itself else [SendUnpin(A, "f")])


def test_a_pin_without_an_answer_is_forgotten_and_still_unpinned_if_it_is_accepted() -> None:
    c = Cluster(A)
    pin = sent(c.create("dag", "f"))
    c.later(TIMEOUT_S + LATE_S - 1.0)
    assert c.reconcile() == []
    c.later(1.0)
    assert c.reconcile() == [Forget(A, "f")]
    assert c.answer(True, pin) == [SendUnpin(A, "f")]


# --- capacity in Ray ---


def test_two_pins_of_a_function_on_one_executor_can_be_overdue_at_once() -> None:
    c = Cluster(A, local=True, capacity=0)
    first = sent(c.create("one", "f"))
    c.answer(True, first)
    c.create("two", "f")
    c.later(TIMEOUT_S - 1.0)
    c.pinning.release("one", c.now)  # its unpin and the pin of "two" time out in the same tick
    assert finished(c.later(TIMEOUT_S)).reason


def test_a_pin_uses_capacity_from_when_it_is_sent_until_it_is_released() -> None:
    c = Cluster(A)
    assert c.pinning.placed() == []
    pin = sent(c.create("dag", "f"))
    assert c.pinning.placed() == [Pin("dag", "f", A)]
    finished(c.answer(True, pin))
    assert c.pinning.placed() == [Pin("dag", "f", A)]
    assert c.pinning.release("dag", c.now) == [SendUnpin(A, "f")]
    assert c.pinning.placed() == []


def test_native_executors_have_capacity_for_a_function_once_for_each_dag() -> None:
    c = Cluster(A, B, local=True, capacity=1)
    places = set()
    for address in (A, B):
        c.pinning.on_actor(address)
    for dag in ("one", "two"):
        pin = sent(c.create(dag, "f"))
        finished(c.answer(True, pin))
        places.add(pin.address)
    assert places == {A, B}
    assert "no free executor" in finished(c.create("three", "f")).reason


def test_a_new_dag_waits_for_executors_that_may_come_and_takes_none_before_all_fit() -> None:
    c = Cluster(A)
    c.pinning.on_actor(A)
    c.table.to_add["cpu"] = ""
    assert c.create("dag", "f", "g") == [] == c.later(5.0)
    assert c.pinning.needed() == {"cpu": 2} and not c.pinning.holders()
    c.pinning.on_actor(B)
    pins = [effect for effect in c.status(B) if isinstance(effect, SendPin)]
    assert {pin.address for pin in pins} == {A, B}
    assert finished([effect for pin in pins for effect in c.answer(True, pin)]).pins
    assert c.pinning.needed() == {"cpu": 2} and c.pinning.holders() == {A, B}
    assert "no free GPU executor" in finished(c.create("other", PinRequest("h", kind="gpu"))).reason


def test_executors_with_functions_of_another_scheduler_do_not_count_as_capacity() -> None:
    c = Cluster(A)
    c.table.to_add["cpu"] = ""
    c.status(B, "of another scheduler")
    assert c.pinning.needed() == {}
    c.create("dag", "f", "g")
    assert c.pinning.needed() == {"cpu": 3}


def test_a_new_dag_does_not_wait_if_an_executor_rejects_its_function_or_does_not_answer() -> None:
    c = Cluster(A)
    c.table.to_add["cpu"] = ""
    for end in (lambda: c.answer(False), lambda: c.later(TIMEOUT_S)):
        c.create("dag", "f")
        assert finished(end()).reason


def test_an_executor_that_loads_one_function_after_the_other_has_time_for_each() -> None:
    c = Cluster(A, local=True, capacity=0)
    c.pinning.on_actor(A)
    pins = [effect for effect in c.create("dag", *"abc") if isinstance(effect, SendPin)]
    effects = []
    for pin in pins:
        assert c.later(TIMEOUT_S - 1.0) == []
        effects += c.answer(True, pin)
    assert len(finished(effects).pins) == 3


@pytest.mark.parametrize("capacity", [0, 2])
@pytest.mark.parametrize("is_accepted", [True, False])
def test_a_new_dag_waits_for_the_answer_to_another_pin_of_its_function(
    capacity: int, is_accepted: bool
) -> None:
    c = Cluster(A, local=True, capacity=capacity)
    c.pinning.on_actor(A)
    (first,) = c.create("one", "f")
    assert c.create("two", "f") == []
    (second,) = [effect for effect in c.answer(is_accepted, first) if isinstance(effect, SendPin)]
    assert len(finished(c.answer(True, second)).pins) == 1


def test_where_executors_hold_any_number_of_functions_only_new_dags_need_one() -> None:
    c = Cluster(local=True, capacity=0)
    c.table.to_add["cpu"] = ""
    assert c.create("dag", "f", "g") == [] and c.pinning.needed() == {"cpu": 1}
    first, second = c.status(A)
    assert isinstance(first, SendPin) and isinstance(second, SendPin)
    assert not c.answer(True, first)
    assert finished(c.answer(True, second)).pins
    assert c.pinning.needed() == {} and not c.pinning.holders()


def test_replicas_that_others_have_pinned_leave_with_the_last_dag_of_their_function() -> None:
    cluster = Cluster(A)
    cluster.create("d", "f")
    cluster.answer(True)
    cluster.status(B, "f")
    cluster.status(C, "g")
    effects = cluster.pinning.release("d", cluster.now, unused=["f"])
    assert effects == [SendUnpin(A, "f"), SendUnpin(B, "f")]
    cluster.status(B)
    assert [pin.address for pin in cluster.create("next", "h")] == [B]


def test_a_function_of_a_native_client_is_pinned_on_a_native_executor_if_that_has_capacity() -> None:
    cluster = Cluster(A, B)
    cluster.table.on_status(Status(*C, takes_runs=True), cluster.now)
    pins = cluster.create("d", *[PinRequest(name, traits=NATIVE_FUNCTION) for name in "fg"])
    assert [pin.address == C for pin in pins] == [True, False]


def test_an_idle_executor_stays_only_for_a_function_with_state() -> None:
    cluster = Cluster(A, B, local=True, capacity=0)
    requests = PinRequest("f", traits=NATIVE_FUNCTION), PinRequest("g", traits=CLOUDBURST_FUNCTION)
    _, with_state = cluster.create("d", *requests)
    assert cluster.pinning.holders() == {with_state.address}


# --- a deleted DAG with open calls, and the next DAG of its name ---


def with_deleted_dag(request: PinRequest, is_native: bool) -> Cluster:
    c = Cluster(A)
    pin = sent(c.create("d", request))
    assert finished(c.answer(True, pin if is_native else None)).pins
    assert c.pinning.retire("d", "deleted", c.now) == []
    return c


@pytest.mark.parametrize(("is_native", "digest"), [(False, "old"), (True, "new")])
def test_the_next_dag_shares_a_pin_that_has_or_loads_its_code(is_native: bool, digest: str) -> None:
    request = PinRequest("f", traits=CLOUDBURST_FUNCTION, digest="old")
    c = with_deleted_dag(request=request, is_native=is_native)
    assert finished(c.create("d", request._replace(digest=digest))).pins == (Pin("d", "f", A),)
    assert (c.pinning.retired(), c.pinning.release("deleted", c.now, ["f"])) == (frozenset(), [])


@pytest.mark.parametrize("digest", ["old", ""])
def test_the_next_dag_waits_for_the_only_cloudburst_executor_if_the_code_may_differ(digest: str) -> None:
    c = with_deleted_dag(request=PinRequest("f", digest=digest), is_native=False)
    transaction, effects = c.pinning.create("d", [PinRequest("f", digest=digest and "new")], c.now)
    assert (effects, c.pinning.waits_for_capacity(transaction)) == ([], True)
    assert c.pinning.retired() == {(A, "f")}
    assert c.pinning.release("deleted", c.now) == [SendUnpin(A, "f")]
    assert sent(c.status(A)).address == A


def test_a_deleted_dag_keeps_no_pin_of_a_function_that_runs_on_any_of_native_executors() -> None:
    c = Cluster(A)
    c.answer(True, sent(c.create("d", PinRequest("f", traits=NATIVE_FUNCTION))))
    assert c.pinning.retire("d", "deleted", c.now) == [SendUnpin(A, "f")]


def test_a_deleted_dag_also_keeps_the_replicas_of_a_management_node() -> None:
    c = Cluster(A)
    c.create("d", "f")
    c.answer(True)
    c.status(B, "f")
    assert c.pinning.retire("d", "deleted", c.now, [PinRequest("f")]) == []
    assert c.pinning.retired() == {(A, "f"), (B, "f")}
    assert {*c.pinning.release("deleted", c.now)} == {SendUnpin(A, "f"), SendUnpin(B, "f")}


def with_a_restart_after_an_unpin() -> tuple[Cluster, Address]:
    """Return two Cloudburst executors with two functions each, of which one has exited after an unpin."""
    cluster = Cluster(A, B, local=True, capacity=0)
    for name in "wxyz":
        cluster.create(name, name)
        cluster.answer(True)
    [unpin] = cluster.pinning.release("z", cluster.now)
    cluster.table.died(unpin.address)
    cluster.pinning.on_gone(unpin.address, cluster.now, returns=True)
    return cluster, unpin.address


def pins_within(cluster: Cluster, seconds: float) -> list[Address]:
    effects = []
    for _ in range(int(seconds * 2)):
        cluster.now += 0.5
        effects += cluster.pinning.tick(cluster.now)
    return [effect.address for effect in effects if isinstance(effect, SendPin)]


def test_pins_return_to_an_executor_that_an_unpin_has_restarted() -> None:
    cluster, restarted = with_a_restart_after_an_unpin()
    assert pins_within(cluster, RESTART_S - 1) == []
    assert [each.address for each in cluster.status(restarted) if isinstance(each, SendPin)] == [restarted]


@pytest.mark.parametrize("seed", range(20))
def test_no_more_executors_restart_than_pins_need_in_any_order_of_events(seed: int) -> None:
    """Each executor has run a one-shot call, so it rejects pins until an unpin has restarted it."""
    c, rng = Cluster(A, B, C), random.Random(seed)
    for executor in c.table.executors.values():
        executor.booked_for = "one-shot"
    inboxes: dict[Address, list[Effect]] = {A: [], B: [], C: []}
    restarted, absent = set(), set()
    effects = c.create("dag", "f", "g")
    while not any(isinstance(each, PinsDone) for each in effects):
        for each in effects:
            if isinstance(each, SendPin | SendUnpin):
                inboxes[each.address].append(each)
        address = rng.choice([each for each in inboxes if inboxes[each] or each in absent])
        if address in absent:
            absent.remove(address)
            inboxes[address].clear()
            effects = c.status(address)
        elif isinstance(message := inboxes[address].pop(0), SendPin):
            effects = c.pinning.on_answer(address in restarted, "", c.now)
            effects += c.status(address, *([message.function] if address in restarted else []))
        elif message.function == "one-shot":
            restarted.add(address)
            absent.add(address)
            c.table.died(address)
            effects = c.pinning.on_gone(address, c.now, returns=True)
        else:
            effects = c.status(address)
    assert not finished(effects).reason
    assert len(restarted | {each for each in inboxes if SendUnpin(each, "one-shot") in inboxes[each]}) == 2


def test_pins_move_if_their_executor_does_not_come_back() -> None:
    cluster, restarted = with_a_restart_after_an_unpin()
    assert pins_within(cluster, RESTART_S + 1) == [A if restarted == B else B]


def test_pins_do_not_wait_for_their_executor_if_another_one_has_none() -> None:
    cluster, _ = with_a_restart_after_an_unpin()
    cluster.status(C)
    assert pins_within(cluster, 1) == [C]
