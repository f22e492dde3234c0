"""What changes the table of executors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from ray_sched.cluster.messages import StatusReceived
from ray_sched.config import Config
from ray_sched.core.catalog.updates import Update
from ray_sched.core.executors.executor import MAX_FUNCTIONS, Address, Status
from ray_sched.core.executors.executor_table import ExecutorTable
from ray_sched.core.pins.events import SendPin, SendUnpin
from ray_sched.errors import BadMessageError, NoResourcesError
from ray_sched.ingress.startup import BEHIND
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2
from ray_sched.wire.versions import PROTOCOL
from tests.ingress import handlers

CONFIG = Config()
A: Address = ("10.0.0.1", 0)


class StatusReceiver:
    def __init__(self, folder: Path, **config: Any) -> None:
        self.around = handlers.WorldWithFiles(folder, **config)
        self.handler, self.executors = self.around.handler, self.around.handler.executors
        self.handler.startup.phase = BEHIND
        self.executors.on_restored(1000.0)
        self.ended: list[Address] = []
        self.handler.owner.handed_over.on_executor_may_have_ended = self.ended.append
        self.handler.owner.handed_over.on_executor_timed_out = lambda address, now: self.ended.append(address)

    @property
    def statuses(self) -> list[StatusReceived]:
        """Those that were forwarded to the Policy."""
        return [event for event in self.around.events if isinstance(event, StatusReceived)]

    def report(self, now: float = 1000.0, **fields: Any) -> None:
        fields = {"ip": A[0], "running": True, **fields}
        self.executors.on_status(internal_pb2.ThreadStatus(**fields).SerializeToString(), now)


@pytest.fixture
def ingress(tmp_path: Path) -> StatusReceiver:
    return StatusReceiver(tmp_path)


def test_statuses_with_invalid_addresses_are_refused(ingress: StatusReceiver) -> None:
    for ip in ("not an address", "", "localhost", "10.0.0.1:4000", "::1"):
        with pytest.raises(BadMessageError):
            ingress.report(ip=ip)
    for tid in (1_000_000, 2**32 - 1):
        with pytest.raises(BadMessageError):
            ingress.report(tid=tid)
    assert ingress.handler.table.statuses() == []


def test_there_is_a_limit_for_the_number_of_executors(tmp_path: Path) -> None:
    ingress = StatusReceiver(tmp_path, **{"constants.max_executors": 2})
    for number in range(2):
        ingress.report(ip=f"10.0.0.{number}")
    with pytest.raises(NoResourcesError, match="limit of 2 executors"):
        ingress.report(ip="10.0.0.9")
    ingress.report(ip="10.0.0.0", running=False)
    ingress.report(ip="10.0.0.9")


@pytest.mark.parametrize(
    ("reported", "taken"),
    [(float("nan"), 0.0), (float("-inf"), 0.0), (float("inf"), 1.0), (1e300, 1.0), (0.5, 0.5)],
)
def test_the_utilization_is_between_0_and_1(ingress: StatusReceiver, reported: float, taken: float) -> None:
    for _ in range(2):
        ingress.report(utilization=reported)
        ((status, _),) = ingress.handler.table.statuses()
        assert status.utilization == taken


def test_functions_with_too_long_names_are_left_out(ingress: StatusReceiver) -> None:
    ingress.report(functions=["f", "n" * (CONFIG.constants.max_name_bytes + 1)])
    ((status, _),) = ingress.handler.table.statuses()
    assert status.functions == ("f",)


def test_the_functions_of_an_executor_that_peers_name_are_limited(ingress: StatusReceiver) -> None:
    locations = [(f"f{number}", A) for number in range(MAX_FUNCTIONS + 1)]
    ingress.executors.merge_locations([("\u20ac" * 342, A), *locations], 1000.0)  # a name of 1,026 bytes
    (executor,) = ingress.executors.describe_executors(1000.0)
    assert set(executor["functions"]) == {f"f{number}" for number in range(MAX_FUNCTIONS)}


def test_the_policy_gets_only_statuses_with_changes(ingress: StatusReceiver) -> None:
    for _ in range(3):
        ingress.report(functions=["f"])
    assert len(ingress.statuses) == 1
    ingress.executors.send_pins([SendUnpin(A, "f")], 1000.0)
    for _ in range(2):  # the first one confirms the unpin
        ingress.report()
    assert len(ingress.statuses) == 2
    ingress.executors.send_pins([SendPin(A, "f", False)], 1000.0)
    for _ in range(2):  # the first one may be the answer to the pin
        ingress.report()
    assert len(ingress.statuses) == 3


def test_no_call_meets_an_unpin_at_a_cloudburst_executor(ingress: StatusReceiver) -> None:
    """It would read the unpin first, and end."""
    sent: list[str] = []
    ingress.around.unpin = lambda *_: sent.append("unpin")
    ingress.around.put_calls = lambda sends: sent.extend(kind for _, kind, _ in sends)

    def call() -> None:
        assert ingress.around.request(cb.FunctionCall(name="g")).success

    def report(*functions: str) -> list[str]:
        ingress.report(ingress.around.now, functions=functions)
        ingress.handler.flush(ingress.around.now)
        return sent

    ingress.handler.learn(Update(1, 0, True, {}), ingress.around.now)
    ingress.handler.learn_executors(([], {}), ingress.around.now)
    report("f")
    call()
    ingress.executors.send_pins([SendUnpin(A, "f")], ingress.around.now)
    call()
    assert sent == ["call"]
    assert report("f") == ["call", "unpin"]
    assert report("f") == ["call", "unpin"], "this status is from before its end"
    assert report() == ["call", "unpin", "call"]


def test_after_a_restart_the_policy_gets_one_status_of_each_executor(ingress: StatusReceiver) -> None:
    """The Policy may have noted something about the executor that the new Ingress does not know."""
    ingress.handler.learn_executors(([(Status(*A), 900.0)], {}), 1000.0)
    for _ in range(2):
        ingress.report()
    assert len(ingress.statuses) == 1


def test_a_new_process_at_an_address_means_that_the_old_one_has_ended(ingress: StatusReceiver) -> None:
    for process in (7, 7, 8):
        ingress.report(functions=["f"], process=process)
    statuses = [event.status for event in ingress.statuses]
    assert [(status.running, status.process) for status in statuses] == [(True, 7), (False, 8), (True, 8)]
    assert ingress.ended == [A]


def test_executors_of_the_original_cloudburst_may_be_silent_for_longer_while_a_function_runs(
    ingress: StatusReceiver,
) -> None:
    ingress.report(now := 1000.0)
    while now < 1002.0 + CONFIG.scheduler.executor_timeout_s:
        now += 1.0
        ingress.handler.tick(now)
    assert ingress.ended == [] and not ingress.handler.table.statuses()
    ingress.handler.tick(now + CONFIG.scheduler.silent_call_timeout_s)
    assert ingress.ended == [A]


def test_a_late_report_of_a_death_does_not_hit_the_next_process(ingress: StatusReceiver) -> None:
    ingress.report(session=1, protocol=PROTOCOL, pid=100)
    ingress.report(session=1, protocol=PROTOCOL, pid=101, process=1, running=False)
    ingress.report(session=1, protocol=PROTOCOL, pid=101, process=1)
    ingress.executors.died(A, True, 100, 1000.5)
    assert ingress.ended == [A] and ingress.handler.table.executors[A].has_capacity
    ingress.executors.died(A, True, 101, 1010.0)
    assert ingress.ended == [A, A]


def test_labels_reach_the_policy_actor_and_the_tables_of_restarted_actors(ingress: StatusReceiver) -> None:
    of_policy = ExecutorTable(CONFIG)
    for count, labels in enumerate([{"disk": "ssd"}, {"disk": "hdd", "zone": "a"}, {}], start=1):
        ingress.report(labels=labels)
        ingress.report(labels=labels)
        assert len(ingress.statuses) == count
        of_policy.on_status(*ingress.statuses[-1])
        restarted = ExecutorTable(CONFIG)
        restarted.restore(of_policy.statuses())
        for table in (ingress.handler.table, of_policy, restarted):
            assert table.executors[A].labels == labels
