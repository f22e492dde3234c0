"""The group was started anew, and does not know the functions and DAGs of the client any more."""

from __future__ import annotations

import pytest

from ray_sched import Client
from ray_sched.errors import FunctionNotFoundError, NoSuchDagError
from ray_sched.executor.io.answers import NOT_FOUND
from ray_sched.serialization.values import dumps
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports, shared_pb2
from tests.client.conftest import OK, FakeExecutor, FakeScheduler
from tests.waiting import WAIT_S


def requests_until(scheduler: FakeScheduler, last: int) -> tuple[list[str], bytes]:
    """Return the next request to this port, and the names of the functions that are registered before it."""
    names = []
    while True:
        port, (body, *_) = scheduler.requests.get(timeout=WAIT_S)
        if port == last:
            return names, body
        if port == ports.FUNCTION_CREATE:
            names.append(cb.Function.FromString(body).name)


def next_call(scheduler: FakeScheduler) -> tuple[list[str], cb.FunctionCall]:
    names, body = requests_until(scheduler, ports.FUNCTION_CALL)
    return names, cb.FunctionCall.FromString(body)


@pytest.mark.parametrize("kind", ["public", "constant", "with an object that can change"])
def test_an_unknown_function_is_registered_again_and_its_call_repeated(
    scheduler: FakeScheduler, executor: FakeExecutor, kind: str
) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    client = executor.client
    one = [1]
    if kind == "public":
        future = client.register(lambda _, x: x + 1, "increase")(1)
    elif kind == "constant":
        future = client.submit(lambda x: x + 1, 1)
    else:
        future = client.submit(lambda x: x + one[0], 1)
    registered, call = next_call(scheduler)
    assert call.name in registered
    executor.send_result(call, NOT_FOUND)
    again, repeated = next_call(scheduler)
    assert (again, repeated.name) == (registered, call.name)
    executor.send_result(repeated, dumps(2))
    assert future.result(WAIT_S) == 2


def test_a_function_that_stays_unknown_is_an_error(scheduler: FakeScheduler, executor: FakeExecutor) -> None:
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    future = executor.client.submit(abs, 1)
    for _ in range(2):
        executor.send_result(next_call(scheduler)[1], NOT_FOUND)
    with pytest.raises(FunctionNotFoundError):
        future.result(WAIT_S)


def register_forgotten_dag(scheduler: FakeScheduler, client: Client) -> list[str]:
    """Register a DAG that is unknown when it is called. Return the names of its functions."""
    scheduler.reply(ports.FUNCTION_CREATE, OK)
    scheduler.reply(ports.DAG_CREATE, OK)
    client.register(lambda _, x: x + 1, "increase")
    client.register_dag("dag", ["increase"])
    registered, _ = requests_until(scheduler, ports.DAG_CREATE)
    assert registered[-1] == "increase"
    scheduler.refuse(ports.DAG_CALL, cb.NO_SUCH_DAG, b"no such DAG")
    return registered


def test_an_unknown_dag_is_created_again_with_its_functions(
    scheduler: FakeScheduler, executor: FakeExecutor
) -> None:
    registered = register_forgotten_dag(scheduler, executor.client)
    scheduler.reply(ports.LIST, shared_pb2.StringSet().SerializeToString())
    future = executor.client.call_dag("dag", {"increase": [1]})
    requests_until(scheduler, ports.DAG_CALL)
    assert requests_until(scheduler, ports.DAG_CREATE)[0] == registered
    with pytest.raises(NoSuchDagError):
        future.result(WAIT_S)


def test_a_dag_that_somebody_has_deleted_stays_deleted(
    scheduler: FakeScheduler, executor: FakeExecutor
) -> None:
    register_forgotten_dag(scheduler, executor.client)
    scheduler.reply(ports.LIST, shared_pb2.StringSet(keys=["increase"]).SerializeToString())
    with pytest.raises(NoSuchDagError, match="deleted"):
        executor.client.call_dag("dag", {"increase": [1]}).result(WAIT_S)
