"""Accepted calls wait for executors that restart slowly."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.call import Call, header_of
from ray_sched.core.calls.sessions import SUCCESSOR_S
from ray_sched.core.calls.states import DONE, QUEUED, SENT
from ray_sched.core.executors.executor import Address
from ray_sched.core.slices import finish
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import internal_pb2
from ray_sched.wire.versions import PROTOCOL
from tests.dags import dag
from tests.world.group import Group

HERE, THERE = ("10.0.0.1", 0), ("10.0.0.2", 0)
PID = 7


class RestartedGroup(Group):
    def __init__(self) -> None:
        super().__init__(0, dag("d", "f"), host=HERE[0])
        self.now, self.executors = 0.0, self.handler.executors

    def restore_call(self) -> Call:
        header = header_of(pb.CallHeader(name="d", is_dag=True).SerializeToString())
        [call] = self.owner.table.add(header, ["id"], [b""], 0.0)
        finish(self.owner.restore(0.0))
        return call

    def on_status(self, address: Address) -> None:
        status = internal_pb2.ThreadStatus(
            ip=address[0], tid=address[1], running=True, session=1, pid=PID, protocol=PROTOCOL
        )
        self.executors.on_status(status.SerializeToString(), 0.0)
        self.owner.send_waiting(0.0)


@pytest.mark.parametrize("knows_pin", [False, True])
def test_a_restored_call_of_a_dag_waits_for_the_first_executor(knows_pin: bool) -> None:
    ingress = RestartedGroup()
    if knows_pin:
        ingress.table.pinned(HERE, "f", 0.0)
    call = ingress.restore_call()
    assert call.state.phase == QUEUED
    ingress.on_status(HERE)
    assert (call.state.executor, call.state.session) == (HERE, 1)


@pytest.mark.parametrize(
    ("address", "will_restart", "state"), [(HERE, True, SENT), (HERE, False, DONE), (THERE, True, DONE)]
)
def test_the_next_process_is_awaited_on_this_machine(
    address: Address, will_restart: bool, state: str
) -> None:
    ingress = RestartedGroup()
    call = ingress.restore_call()
    ingress.on_status(address)
    died_at = ingress.config.scheduler.executor_timeout_s - 1 if state == SENT else 0.0
    ingress.executors.died(address, will_restart, PID, died_at)
    ingress.owner.tick(died_at + SUCCESSOR_S)
    assert call.state.phase == state
