"""What happens to calls when a Cloudburst executor restarts, loses a connection, or is busy for long."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.cluster.messages import ExecutorEnded, ExecutorTimedOut
from ray_sched.core.catalog.function_settings import CLOUDBURST_FUNCTION, NATIVE_FUNCTION
from ray_sched.core.executors.executor_table import NO_EXECUTOR_S
from ray_sched.core.pins.events import SendPin, SendUnpin
from ray_sched.ingress.executor_updates import DRAIN_S
from ray_sched.ingress.port_watch import BROKEN, GONE, OPEN, PortState
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import ADDRESS, PEER

A = "10.0.0.1", 0
OF_CLOUDBURST = {"caller": "", "reply_to": ""}


class CloudburstGroup(Group):
    """A Cloudburst executor holds the functions of two DAGs."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(0, dag("kept", "k"), dag("deleted", "d"), **settings)
        self.unpins: list[bytes] = []
        self.status("k", "d")

    def unpin(self, address: Any, function: bytes, now: float) -> None:
        self.unpins.append(function)

    def status(self, *functions: str, utilization: float = 0.0) -> None:
        status = ThreadStatus(ip=A[0], running=True, functions=functions, utilization=utilization)
        self.handler.executors.on_status(status.SerializeToString(), self.now)
        self.flush()

    def port(self, *states: PortState) -> None:
        self.ports.pending += [(A, state) for state in states]
        self.handler.executors.follow_ports(self.now)
        self.flush()

    def wait(self, seconds: float) -> None:
        self.later(seconds)
        self.handler.tick(self.now)
        self.handler.sweep(self.now)

    def stay_silent(self, seconds: int, *, greets: bool) -> None:
        for _ in range(seconds):
            self.wait(1)
            self.flush()
            if self.effects.probes and greets:
                self.handler.executors.on_probed(A, self.now, has_greeted=True)
            self.effects.probes.clear()

    def has_stored(self, key: str) -> None:
        self.flush()
        assert key in self.effects.watches
        self.owner.on_stored([key], self.now)
        self.flush()

    @property
    def one_shots(self) -> list[str]:
        sends = self.effects.to_cloudburst
        return [cb.FunctionCall.FromString(body).response_key for _, port, body in sends if port == "call"]

    @property
    def handed_over(self) -> list[str]:
        sends = self.effects.to_cloudburst
        return [cb.DagSchedule.FromString(body).id for _, port, body in sends if port == "schedule"]

    @property
    def failed(self) -> list[str]:
        return [to.key for to, _ in self.effects.fallbacks]


@pytest.mark.parametrize("traits", [CLOUDBURST_FUNCTION, NATIVE_FUNCTION])
def test_calls_wait_from_an_unpin_until_their_function_is_pinned_again(traits: Any) -> None:
    group = CloudburstGroup()
    group.owner.known.traits["k"] = traits
    group.call("kept", "before")
    group.handler.executors.send_pins([SendUnpin(A, "d")], group.now)
    group.call("kept", "while it drains")
    assert group.unpins == [], "the executor would read the unpin before the call"
    group.wait(2 * DRAIN_S)
    assert group.unpins == [], "the call has no result yet"
    group.has_stored("before")
    group.wait(2 * DRAIN_S)
    assert group.unpins == [b"d"]
    group.status("k", "d")  # it has crossed the unpin
    group.call("kept", "while it ends")
    group.port(BROKEN, GONE)
    assert ExecutorEnded(A, group.now) in group.events
    group.call("kept", "while it is gone")
    group.wait(3)
    group.status()
    group.wait(1)
    assert group.handed_over == ["before"]
    group.status("k")
    group.wait(1)
    assert sorted(group.handed_over) == ["before", "while it drains", "while it ends", "while it is gone"]


def test_an_unpin_also_waits_for_the_latest_call_of_its_own_dag() -> None:
    group = CloudburstGroup()
    group.status("d")
    group.call("deleted", "with a direct response", response_address=ADDRESS)
    group.handler.executors.send_pins([SendUnpin(A, "d")], group.now)
    assert group.unpins == []
    group.wait(2 * DRAIN_S)
    assert group.unpins == [b"d"]


def test_calls_fail_if_no_executor_takes_the_function() -> None:
    group = CloudburstGroup()
    group.port(BROKEN, GONE)
    group.call("kept", "fails")
    group.later(NO_EXECUTOR_S + 1)
    assert "its executor exited" in group.error("fails")


def test_a_connection_that_comes_back_fails_no_call() -> None:
    group = CloudburstGroup()
    group.call("kept", "before")
    group.port(BROKEN)
    group.call("kept", "meanwhile")
    assert group.handed_over == ["before"]
    group.port(OPEN)
    group.wait(1)
    group.status("k", "d")
    assert (group.handed_over, group.failed) == (["before", "meanwhile"], [])


def test_a_status_without_the_functions_shows_a_restart() -> None:
    group = CloudburstGroup()
    group.call("kept", "before")
    group.status()
    group.call("kept", "waits")
    group.status("k")
    group.wait(1)
    assert (group.handed_over, group.failed) == (["before", "waits"], []), "the new process may run the call"


@pytest.mark.parametrize("is_back", [False, True])
def test_an_exit_fails_the_calls_unless_the_next_process_may_have_got_them(is_back: bool) -> None:
    group = CloudburstGroup()
    group.call("kept", "before")
    group.port(BROKEN, GONE, *[OPEN] * is_back)
    group.wait(2)
    group.flush()
    assert group.failed == ([] if is_back else ["before"])


def test_a_departure_fails_no_call_until_the_executor_has_exited() -> None:
    group = CloudburstGroup()
    group.call("kept", "queued")
    group.handler.executors.on_status(ThreadStatus(ip=A[0]).SerializeToString(), group.now)
    group.stay_silent(100, greets=True)
    assert group.failed == []
    group.port(BROKEN, GONE)
    group.stay_silent(2, greets=False)
    assert group.failed == ["queued"]


def test_the_reply_waits_with_a_call_that_has_a_direct_response() -> None:
    group = CloudburstGroup()
    group.port(BROKEN, GONE)
    call = cb.DagCall(name="kept", response_address=ADDRESS).SerializeToString()
    assert group.handler.requests.on_dag_call(call, PEER, group.now) is None
    group.wait(2)
    assert group.replies == []
    group.status("k")
    group.wait(1)
    assert [cb.GenericResponse.FromString(reply.body).response_id for reply in group.replies] == (
        group.handed_over
    )
    assert len(group.replies) == 1


def test_an_unpin_waits_for_a_long_backlog_and_so_do_new_calls() -> None:
    group = CloudburstGroup()
    group.call("kept", "before")
    group.handler.executors.send_pins([SendUnpin(A, "d")], group.now)
    group.call("kept", "waits")
    group.handler.executors.send_pins([SendPin(A, "other", batching=False)], group.now)
    for _ in range(int(NO_EXECUTOR_S)):
        group.status("k", "d", utilization=1.0)
        group.wait(2)
    assert group.unpins == []
    group.status("k", "d")  # it is idle, so the caller has read and deleted the result
    group.wait(1)
    assert group.unpins == [b"d"]
    group.port(BROKEN, GONE)
    group.wait(2)
    group.status("k")
    group.wait(1)
    assert group.handed_over == ["before", "waits"]


# --- long calls ---


def test_an_executor_that_runs_a_long_call_keeps_its_pins_and_its_calls() -> None:
    group = CloudburstGroup()
    group.call("kept", "long")
    group.stay_silent(200, greets=True)
    group.call("kept", "next")
    assert not any(isinstance(event, ExecutorTimedOut) for event in group.events)
    assert (group.handed_over, group.failed) == (["long", "next"], [])
    group.status("k", "d")
    group.call("f", "one-shot")
    assert group.one_shots == ["one-shot"]


@pytest.mark.parametrize(("has_call", "greets"), [(True, False), (False, True)])
def test_a_silent_executor_is_removed_unless_it_may_run_a_call(has_call: bool, greets: bool) -> None:
    group = CloudburstGroup()
    if has_call:
        group.call("kept", "long")
    group.stay_silent(16, greets=greets)
    assert any(isinstance(event, ExecutorTimedOut) for event in group.events)


def test_the_calls_behind_a_stuck_function_fail_after_their_time_limit() -> None:
    group = CloudburstGroup(**{"scheduler.silent_call_timeout_s": 60})
    group.call("kept", "stuck")
    group.stay_silent(59, greets=True)
    assert group.failed == []
    group.stay_silent(2, greets=True)
    assert group.failed == ["stuck"]
    group.stay_silent(15, greets=True)
    assert A not in group.table.executors


# --- references to results ---


@pytest.mark.parametrize("consumer", ["f", "deleted"], ids=["one-shot", "DAG"])
@pytest.mark.parametrize("key", ["", "chosen"])
def test_a_call_waits_in_the_scheduler_for_the_result_that_it_refers_to(consumer: str, key: str) -> None:
    group = CloudburstGroup()
    group.call("kept", "producer", result_key=key, **OF_CLOUDBURST)
    group.call(consumer, "consumer", CloudburstReference(key or "producer"), **OF_CLOUDBURST)
    group.call("f", "other", CloudburstReference("from put"), **OF_CLOUDBURST)
    for _ in range(3):
        group.status("k", "d")
        group.wait(4)
    assert group.handed_over + group.one_shots == ["producer", "other"]
    assert repr(key or "producer") in group.calls["consumer"].state.cause
    group.has_stored(key or "producer")
    assert "consumer" in group.handed_over + group.one_shots
    assert "from put" not in group.effects.watches


def test_a_call_does_not_wait_for_its_own_result() -> None:
    group = CloudburstGroup()
    group.call("kept", "adds one", CloudburstReference("sum"), result_key="sum", **OF_CLOUDBURST)
    assert group.handed_over == ["adds one"]
