"""A client leaves a draining member. The member has no executor, so none of its calls has started."""

from __future__ import annotations

import os
import socket
import threading
from concurrent.futures import CancelledError
from contextlib import closing

import pytest

import ray_sched
from ray_sched.cluster import names
from ray_sched.cluster.messages import SupplyOfKind
from ray_sched.core.calls.states import HELD
from ray_sched.errors import FunctionNotFoundError, RaySchedError, StoreDownError
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.code.stored_code import MissingCodeError
from ray_sched.wire import ports
from tests.addresses import new_address, new_addresses
from tests.members.groups import Member
from tests.one_port import Forwarder
from tests.waiting import WAIT_S, eventually


@pytest.fixture
def groups(tmp_path):
    first, second = new_addresses(2)
    with Member(first, tmp_path) as primary, Member(second, tmp_path, join=first) as member:
        for each in primary, member:
            each.actors[names.INGRESS].set_members((first, second))
            let_calls_wait(each)
        yield primary, member


def let_calls_wait(group):
    """Let the Policy report that executors start by themselves."""
    group.actors[names.POLICY]._on_supply({"cpu": SupplyOfKind(to_add="")})
    eventually(lambda: not group.actors[names.INGRESS]._loop.calls.table.to_add["cpu"])


def drain(group):
    return group.actors[names.INGRESS].drain_within(20.0)


def waiting(group):
    return group.actors[names.INGRESS]._loop.calls.waiting_calls


@pytest.mark.slow
def test_waiting_calls_and_maps_move_and_can_be_cancelled_there(groups):
    primary, member = groups
    client = member.connect()
    first, unwanted = client.submit(abs, -1), client.submit(abs, -2)
    dependent = client.submit(pow, 2, first)
    results = client.map(abs, range(-50, 0), buffersize=10, timeout=WAIT_S)
    eventually(lambda: waiting(member) > 2 and dependent.id in client.calls.table.sent)
    drain(member)
    eventually(lambda: unwanted.host == primary.host)
    assert unwanted.cancel()
    primary.add_executor()
    assert (dependent.result(WAIT_S), [*results]) == (2, [*range(50, 0, -1)])
    with pytest.raises(CancelledError):
        unwanted.result(WAIT_S)


def test_a_new_client_goes_to_another_member(groups):
    primary, member = groups
    drain(member)
    assert member.connect().calls.connection.group_address.host == primary.host


@pytest.mark.slow
def test_the_exit_of_a_program_waits_until_another_member_has_its_calls(groups):
    primary, member = groups
    client = member.connect()
    drain(member)
    session = client.calls
    for number in range(20):
        client.submit(abs, number)
    session.shutdown._on_exit()
    assert waiting(primary) == 20


@pytest.mark.parametrize("port", ["", f":{ports.RELAY}"])
@pytest.mark.slow
def test_an_idle_client_continues_after_its_member_has_stopped(groups, port):
    primary, member = groups
    primary.add_executor()
    with closing(ray_sched.connect(member.host + port, timeout_s=WAIT_S)) as client:
        member.close()
        assert client.submit(abs, -1).result(WAIT_S) == 1
        client.put("key", 2)
        with closing(client.connect_again()) as forked:
            assert forked.get("key") == 2


@pytest.mark.slow
def test_a_load_balancer_may_lead_a_connection_to_the_primary(groups):
    primary, member = groups
    primary.add_executor()
    ip = new_address()
    balancer = Forwarder(socket.create_server((ip, ports.RELAY)), (member.host, ports.RELAY))
    with closing(balancer), closing(ray_sched.connect(f"{ip}:{ports.RELAY}", timeout_s=WAIT_S)) as client:
        remote, first = client.function(abs), client.calls
        assert remote.options(lock="one")(-1).result(WAIT_S) == 1
        balancer._to = primary.host, ports.RELAY
        balancer.cut()
        eventually(lambda: client.calls is not first)
        member.add_executor()
        calls = [each(-2) for _ in range(5) for each in (remote, remote.options(lock="one"))]
        assert [each.result(WAIT_S) for each in calls] == [2] * 10


@pytest.mark.slow
def test_a_client_resends_its_code_while_the_store_is_down(groups):
    primary, member = groups
    client = member.connect()
    double = client.function(lambda x: 2 * x, name="double")
    replaced = client.function(lambda: "old", name="replaced")
    primary.connect().function(lambda: "new", name="replaced")
    client.router.on_apps_changed()
    primary.close()
    chained, stale = double(double(1)), replaced()
    member.add_executor()
    assert chained.result(WAIT_S) == 4
    assert [*client.map(lambda x: -x, range(100), timeout=WAIT_S)] == [*range(0, -100, -1)]
    with pytest.raises(StoreDownError, match="other code"):
        stale.result(WAIT_S)
    with pytest.raises(StoreDownError):
        client.put("key", 1)


@pytest.mark.slow
def test_a_client_resends_its_uploaded_arguments_while_the_store_is_down(groups, tmp_path):
    primary, member = groups
    member.add_executor()
    client, data, gate = member.connect(), bytes(2 << 20), tmp_path / "gate"
    client.calls.large_arguments.files.stop_using()  # as behind a relay
    size = client.function(lambda data, _: len(data))
    assert size(b"", None).result(WAIT_S) == 0
    os.mkfifo(gate)
    future = size(data, client.submit(gate.read_text))
    assert client.calls.table.unfinished[future].large.route == "store"
    with gate.open("w"):
        primary.close()
    assert future.result(WAIT_S) == len(data)


@pytest.mark.slow
def test_uploaded_arguments_that_fit_no_message_wait_for_the_store(groups, tmp_path, monkeypatch):
    primary, member = groups
    member.add_executor()
    client, gate, declined = member.connect(), tmp_path / "gate", threading.Event()
    calls = client.calls
    calls.large_arguments.files.stop_using()
    size = client.function(lambda data, _: len(data))
    assert size(b"", None).result(WAIT_S) == 0
    os.mkfifo(gate)
    future = size(bytes(2 << 20), client.submit(gate.read_text))
    monkeypatch.setattr(calls.large_arguments, "_fits_in_message", lambda large: False)
    report = calls.channel.report_lost_arguments
    monkeypatch.setattr(calls.channel, "report_lost_arguments", lambda id: (report(id), declined.set()))
    with gate.open("w"):
        primary.close()
    assert declined.wait(WAIT_S)
    eventually(lambda: calls.channel.state_of(future.id, WAIT_S) == HELD)
    assert not future.done()


@pytest.mark.parametrize("error_type", [MissingCodeError, FunctionNotFoundError])
@pytest.mark.slow
def test_a_dag_is_not_repeated_if_a_later_function_has_no_code(groups, tmp_path, monkeypatch, error_type):
    _, member = groups
    client, runs = member.connect(), tmp_path / "runs"
    errors, enter = [error_type("the code is gone")], Functions.enter

    def fail_once(self, name, *args):
        if "total" in name and errors and runs.exists():
            errors[0].name = name
            raise errors.pop()
        return enter(self, name, *args)

    @client.function
    def note(number):
        with runs.open("a") as file:
            file.write(f"{number}\n")
        return number

    @client.function
    def total(a, b):
        return a + b

    monkeypatch.setattr(Functions, "enter", fail_once)
    member.add_executor()
    dag = client.dag(lambda a, b: total(note(a), note(b)))
    failure = dag(1, 2).exception(WAIT_S)
    assert sorted(runs.read_text().split()) == ["1", "2"]
    assert isinstance(failure, RaySchedError) and not errors
    assert dag(3, 4).result(WAIT_S) == 7
