"""What happens to calls when a Cloudburst executor restarts, or only loses a connection."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.cluster.messages import ExecutorEnded
from ray_sched.core.catalog.function_settings import CLOUDBURST_FUNCTION, NATIVE_FUNCTION
from ray_sched.core.pins.events import SendUnpin
from ray_sched.core.placement.executor_table import NO_EXECUTOR_S
from ray_sched.ingress.executor_updates import DRAIN_S
from ray_sched.ingress.port_watch import BROKEN, GONE, OPEN, PortState
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.internal_pb2 import ThreadStatus
from tests.dags import dag
from tests.world.group import Group
from tests.world.messages import ADDRESS, PEER

A = "10.0.0.1", 0


class CloudburstGroup(Group):
    """A Cloudburst executor holds the functions of two DAGs."""

    def __init__(self) -> None:
        super().__init__(0, dag("kept", "k"), dag("deleted", "d"))
        self.unpins: list[bytes] = []
        self.status("k", "d")

    def unpin(self, address: Any, function: bytes, now: float) -> None:
        self.unpins.append(function)

    def status(self, *functions: str) -> None:
        status = ThreadStatus(ip=A[0], running=True, functions=functions)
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
    assert (group.handed_over, group.failed) == (["before", "waits"], ["before"])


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
