"""The group was started anew, and does not know the functions and DAGs of the client any more."""

from __future__ import annotations

import pytest

from ray_sched.errors import FunctionNotFoundError, NoSuchDagError
from ray_sched.serialization.values import NOT_FOUND, dumps
from ray_sched.wire import ports, shared_pb2
from ray_sched.wire.codec import refusal
from tests.client.conftest import OK, FakeIngress, FakeScheduler, requests_until
from tests.waiting import WAIT_S


@pytest.mark.parametrize("kind", ["public", "constant", "with an object that can change"])
def test_an_unknown_function_is_registered_again_and_its_call_repeated(
    ingress: FakeIngress, kind: str
) -> None:
    client = ingress.client
    one = [1]
    if kind == "public":
        future = client.register(lambda _, x: x + 1, "increase")(1)
    elif kind == "constant":
        future = client.submit(lambda x: x + 1, 1)
    else:
        future = client.submit(lambda x: x + one[0], 1)
    call, registered = ingress.next_call(), ingress.registered
    assert call.header.name in registered
    ingress.send_result(call, NOT_FOUND)
    repeated = ingress.next_call()
    assert (ingress.registered, repeated.header.name) == (registered, call.header.name)
    assert repeated.id != call.id, "the Ingress accepts an id only once"
    ingress.send_result(repeated, dumps(2))
    assert future.result(WAIT_S) == 2


def test_a_function_that_stays_unknown_is_an_error(ingress: FakeIngress) -> None:
    future = ingress.client.submit(abs, 1)
    for _ in range(2):
        ingress.send_result(ingress.next_call(), NOT_FOUND)
    with pytest.raises(FunctionNotFoundError):
        future.result(WAIT_S)


def register_forgotten_dag(scheduler: FakeScheduler, ingress: FakeIngress) -> list[str]:
    """Register a DAG that is unknown when it is called. Return the names of its functions."""
    scheduler.reply(ports.DAG_CREATE, OK)
    ingress.client.register(lambda _, x: x + 1, "increase")
    ingress.client.register_dag("dag", ["increase"])
    registered, _ = requests_until(scheduler, ports.DAG_CREATE)
    assert registered[-1] == "increase"
    ingress.refusal = refusal(NoSuchDagError("no such DAG"))
    return registered


def test_an_unknown_dag_is_created_again_with_its_functions(
    scheduler: FakeScheduler, ingress: FakeIngress
) -> None:
    registered = register_forgotten_dag(scheduler, ingress)
    scheduler.reply(ports.LIST, shared_pb2.StringSet().SerializeToString())
    future = ingress.client.call_dag("dag", {"increase": [1]})
    assert requests_until(scheduler, ports.DAG_CREATE)[0] == registered
    with pytest.raises(NoSuchDagError):
        future.result(WAIT_S)


def test_a_dag_that_somebody_has_deleted_stays_deleted(
    scheduler: FakeScheduler, ingress: FakeIngress
) -> None:
    register_forgotten_dag(scheduler, ingress)
    scheduler.reply(ports.LIST, shared_pb2.StringSet(keys=["increase"]).SerializeToString())
    with pytest.raises(NoSuchDagError, match="deleted"):
        ingress.client.call_dag("dag", {"increase": [1]}).result(WAIT_S)
