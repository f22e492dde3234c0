"""The Scheduler's Ray actor handle, for programs in the same Ray cluster."""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

import ray_sched
from ray_sched import DagFunction
from ray_sched.client.client import Client
from ray_sched.cluster import names
from ray_sched.cluster.group import Group
from ray_sched.ray_access import named_actors
from ray_sched.serialization import own_modules
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

CALL_ID = r"[0-9a-f]{16}-\d+"


class Unpickled:
    """Its `pid` is the process in which it was unpickled last."""

    pid = 0

    def __reduce__(self) -> tuple[Any, tuple[()]]:
        return (unpickle, ())


def unpickle() -> Unpickled:
    unpickled = Unpickled()
    unpickled.pid = os.getpid()
    return unpickled


def test_a_function_is_registered_and_called(scheduler: Any) -> None:
    assert ray.get(scheduler.register.remote(lambda _, x, y: (x, y), "handle_pair")) == "handle_pair"
    assert ray.get(scheduler.call.remote("handle_pair", None, {"a": [b"b", 1.5]})) == (
        None,
        {"a": [b"b", 1.5]},
    )
    assert ray.get(scheduler.list.remote("handle_p")) == ["handle_pair"]


def test_a_dag_runs_and_is_deleted(scheduler: Any) -> None:
    ray.get(scheduler.register.remote(lambda _, x: x + 1, "handle_increase"))
    ray.get(scheduler.register.remote(lambda _, x: x * x, "handle_square"))
    ray.get(scheduler.register.remote(lambda _, x, y: (x, y), "handle_join"))
    ray.get(
        scheduler.register_dag.remote(
            "handle_diamond",
            ["handle_increase", DagFunction("handle_square"), "handle_join"],
            [("handle_increase", "handle_join"), ("handle_square", "handle_join")],
        )
    )

    def call(n: int) -> Any:
        return scheduler.call_dag.remote("handle_diamond", {"handle_increase": [n], "handle_square": [n]})

    assert ray.get([call(n) for n in range(10)]) == [(n + 1, n * n) for n in range(10)]
    ray.get(scheduler.delete_dag.remote("handle_diamond"))
    with pytest.raises(ray_sched.NoSuchDagError, match="handle_diamond"):
        ray.get(call(1))


def test_a_result_is_unpickled_only_by_its_caller(scheduler: Any) -> None:
    ray.get(scheduler.register.remote(lambda _: Unpickled(), "handle_where"))
    assert ray.get(scheduler.call.remote("handle_where")).pid == os.getpid()


def test_values_are_stored_and_read(scheduler: Any) -> None:
    ray.get(scheduler.put.remote("handle_key", {"a": 1}))
    assert ray.get(scheduler.get.remote("handle_key")) == {"a": 1}
    with pytest.raises(ray_sched.KeyMissingError, match="handle_nothing"):
        ray.get(scheduler.get.remote("handle_nothing"))


def test_the_methods_of_a_process_take_effect_in_their_order(scheduler: Any, tmp_path: Path) -> None:
    reads, path = [], tmp_path / "order"
    for number in range(50):
        scheduler.put.remote("handle_latest", number)
        reads.append(scheduler.get.remote("handle_latest"))
    assert ray.get(reads) == [*range(50)]
    for number in range(5):
        scheduler.register.remote(lambda _, number=number: number, "handle_version")
        assert ray.get(scheduler.call.remote("handle_version")) == number

    def note(_, number):
        with path.open("a") as file:
            file.write(f"{number} ")

    scheduler.register.remote(note, "handle_note")
    calls = [
        scheduler.call.options(lock="handle_order").remote("handle_note", number) for number in range(50)
    ]
    ray.get(calls)
    assert [*map(int, path.read_text().split())] == [*range(50)]


def test_a_named_dag_takes_options_but_is_no_function(scheduler: Any, client: Client, tmp_path: Path) -> None:
    def once(_):
        if not (tmp_path / "tried").exists():
            (tmp_path / "tried").touch()
            raise OSError
        return "again"

    scheduler.register.remote(once, "handle_once")
    ray.get(scheduler.register_dag.remote("handle_retried", ["handle_once"]))
    assert client.call_dag("handle_retried", retries=1).result(WAIT_S) == "again"
    with pytest.raises(ray_sched.FunctionNotFoundError):
        ray.get(scheduler.enqueue.remote("handle_retried"))
    ray.get(scheduler.delete_dag.remote("handle_retried"))


def test_refusals_name_their_reason(scheduler: Any) -> None:
    with pytest.raises(ray_sched.FunctionNotFoundError, match="'handle_unknown' failed: no such function"):
        ray.get(scheduler.call.remote("handle_unknown"))
    with pytest.raises(
        ray_sched.BadMessageError, match="a store key needs a name that is a non-empty string"
    ):
        ray.get(scheduler.get.remote(1))
    with pytest.raises(ray_sched.NoSuchDagError, match="handle_no_dag"):
        ray.get(scheduler.delete_dag.remote("handle_no_dag"))

    ray.get(scheduler.register.remote(lambda _: 1, "handle_one"))
    with pytest.raises(ray_sched.InvalidDagError, match="cycle"):
        ray.get(scheduler.register_dag.remote("handle_dag", ["handle_one"], [("handle_one", "handle_one")]))
    with pytest.raises(ray_sched.InvalidDagError, match=r"num_replicas must be an integer >= 0 .*, got -1"):
        ray.get(scheduler.register_dag.remote("handle_dag", ["handle_one"], num_replicas=-1))


def test_errors_and_time_outs_name_the_command_that_explains_them(scheduler: Any) -> None:
    def wait(_: Any, seconds: float) -> None:
        time.sleep(seconds)

    ray.get(scheduler.register.remote(wait, "handle_wait"))
    ray.get(scheduler.register_dag.remote("handle_waits", ["handle_wait"]))
    for what, call in (
        ("function 'handle_wait'", lambda x, **settings: scheduler.call.remote("handle_wait", x, **settings)),
        (
            "DAG 'handle_waits'",
            lambda x, **settings: scheduler.call_dag.remote("handle_waits", {"handle_wait": [x]}, **settings),
        ),
    ):
        with pytest.raises(ray_sched.ExecutionError, match=rf"{what} failed: .*: ray-sched why {CALL_ID} "):
            ray.get(call("text"))
        with pytest.raises(ray_sched.TimedOutError, match=rf"{what} .* 0.2 s: .*ray-sched why {CALL_ID} "):
            ray.get(call(1, timeout_s=0.2))
    with pytest.raises(ray_sched.TimedOutError, match="within 0 s"):  # 0 does not mean the default
        ray.get(scheduler.call.remote("handle_wait", 1, timeout_s=0.0))
    ray.get(scheduler.delete_dag.remote("handle_waits"))


def test_replicas_are_pinned_on_different_executors(group: Group, scheduler: Any) -> None:
    ray.get(scheduler.register.remote(lambda _: 1, "handle_many"))
    ray.get(scheduler.register_dag.remote("handle_replicas", ["handle_many"], num_replicas=3))
    executors = group.status()["policy"]["executors"]
    assert len([each for each in executors if "handle_many" in each["functions"]]) == 3
    with pytest.raises(ray_sched.NoResourcesError):
        ray.get(scheduler.register_dag.remote("handle_too_many", ["handle_many"], num_replicas=4))
    ray.get(scheduler.delete_dag.remote("handle_replicas"))


def get(ref: Any) -> Any:
    return ray.get(ref, timeout=WAIT_S)


def test_waiting_calls_take_no_threads(group: Group, scheduler: Any, client: Client, tmp_path: Path) -> None:
    def wait(_: Any, number: int) -> int:
        while not (tmp_path / "go").exists():
            time.sleep(0.05)
        return number

    get(scheduler.register.remote(wait, "handle_gate"))
    process = psutil.Process(get(scheduler.status.remote())["pid"])
    before = process.num_threads()
    call = scheduler.call.options(lock="handle_gate", detached=True)
    calls = [call.remote("handle_gate", number) for number in range(200)]
    try:
        eventually(lambda: len(client.jobs(function="handle_gate")) == 200, "all calls have arrived")
        get(scheduler.put.remote("handle_meanwhile", 1))
        assert process.num_threads() < before + 20
        assert not ray.wait(calls, timeout=0)[0]
    finally:
        (tmp_path / "go").touch()
    assert get(calls) == list(range(200))


def test_an_error_keeps_its_class_and_its_traceback(scheduler: Any) -> None:
    def look_up(_: Any, key: str) -> int:
        return {"a": 1}[key]

    get(scheduler.register.remote(look_up, "handle_look_up"))
    with pytest.raises(KeyError, match=r"(?s)in look_up.*KeyError: 'b'") as raised:
        get(scheduler.call.remote("handle_look_up", "b"))
    assert isinstance(raised.value, ray_sched.ExecutionError)
    assert raised.value.cause.args == ("b",)  # type: ignore[attr-defined]


def test_keyword_arguments_reach_the_function(scheduler: Any) -> None:
    get(scheduler.register.remote(lambda _, x=0, **keywords: (x, keywords), "handle_words"))
    assert get(scheduler.call.remote("handle_words", 1, name="n", retries=2, timeout_s=WAIT_S)) == (
        1,
        {"name": "n", "retries": 2},
    )
    call = scheduler.call.options(timeout_s=WAIT_S)
    assert get(call.remote("handle_words", x=2, timeout_s=3)) == (2, {"timeout_s": 3})
    assert get(scheduler.call.remote(name="handle_words")) == (0, {})


def fail_at_first(path: Path) -> str:
    if not path.exists():
        path.touch()
        raise OSError("the first attempt")
    return "the second attempt"


def test_options_hold_for_functions_and_dags(scheduler: Any, tmp_path: Path) -> None:
    get(scheduler.register.remote(lambda _, path: fail_at_first(path), "handle_flaky"))
    get(scheduler.register_dag.remote("handle_flaky_dag", ["handle_flaky"]))
    call = scheduler.call.options(retries=1, name="Ray's own option")
    assert get(call.remote("handle_flaky", tmp_path / "a")) == "the second attempt"
    call = scheduler.call_dag.options(retries=1)
    assert get(call.remote("handle_flaky_dag", {"handle_flaky": [tmp_path / "b"]})) == "the second attempt"
    get(scheduler.delete_dag.remote("handle_flaky_dag"))
    with pytest.raises(ray_sched.BadMessageError, match="retries must be an integer >= 0, got -1"):
        get(scheduler.call.options(retries=-1).remote("handle_flaky", tmp_path / "c"))
    with pytest.raises(TypeError, match="retrys"):
        scheduler.call.options(retrys=1).remote("handle_flaky", tmp_path / "c")


def test_the_options_of_the_decorator_hold(scheduler: Any, client: Client, tmp_path: Path) -> None:
    get(scheduler.register.remote(ray_sched.function(fail_at_first, retries=1), "handle_declared"))
    assert get(scheduler.call.remote("handle_declared", path=tmp_path / "a")) == "the second attempt"
    with pytest.raises(OSError, match="the first attempt"):
        get(scheduler.call.options(retries=0).remote("handle_declared", tmp_path / "b"))

    get(scheduler.register.remote(lambda _, path: fail_at_first(path), "handle_declared"))
    with pytest.raises(OSError, match="the first attempt"):
        get(scheduler.call.remote("handle_declared", tmp_path / "c"))

    ray_sched.function(fail_at_first, name="handle_of_another", retries=1).of_client(client)
    assert get(scheduler.call.remote("handle_of_another", tmp_path / "d")) == "the second attempt"


def test_a_declared_function_keeps_its_batches(scheduler: Any) -> None:
    doubled = ray_sched.function(lambda numbers: [2 * each for each in numbers], batch_size=4)
    get(scheduler.register.remote(doubled, "handle_batch"))
    assert get([scheduler.call.remote("handle_batch", number) for number in range(3)]) == [0, 2, 4]


def test_jobs_are_made_found_and_cancelled(scheduler: Any) -> None:
    get(scheduler.register.remote(lambda _, x, *, by: x + by, "handle_job"))
    id = get(scheduler.enqueue.remote("handle_job", 1, by=2))
    assert get(scheduler.future.remote(id)) == 3

    later = scheduler.enqueue.options(delay_s=3600).remote("handle_job", 1, by=2)
    with pytest.raises(ray_sched.TimedOutError):
        get(scheduler.future.remote(later, timeout_s=0.1))
    result = scheduler.future.remote(later)
    assert get(scheduler.cancel.remote(later)) is True
    with pytest.raises(ray_sched.CallCancelledError):
        get(result)
    assert [job.state for job in get(scheduler.jobs.remote(function="handle_job"))] == ["done", "cancelled"]
    with pytest.raises(ray_sched.FunctionNotFoundError):
        get(scheduler.enqueue.remote("handle_no_job"))


def test_ray_cancels_a_call_that_waits(scheduler: Any, client: Client) -> None:
    def states() -> list[str]:
        return [job.state for job in client.jobs(function="handle_never")]

    get(scheduler.register.remote(lambda _: 1, "handle_never"))
    call = scheduler.call.options(delay_s=3600).remote("handle_never")
    eventually(lambda: states() == ["waiting"], "the call waits")
    ray.cancel(call)
    eventually(lambda: states() == ["cancelled"], "the call is cancelled")


def test_a_limit_holds(scheduler: Any, tmp_path: Path) -> None:
    def alone(_: Any) -> None:
        (tmp_path / "running").touch(exist_ok=False)
        time.sleep(0.1)
        (tmp_path / "running").unlink()

    get(scheduler.register.remote(alone, "handle_alone"))
    call = scheduler.call.options(limit="handle_limit")
    with pytest.raises(ray_sched.NoSuchLimitError):
        get(call.remote("handle_alone"))
    get(scheduler.limit.remote("handle_limit", concurrency=1))
    assert get([call.remote("handle_alone") for _ in range(6)]) == [None] * 6


def test_object_refs_are_resolved_at_any_depth(scheduler: Any) -> None:
    get(scheduler.register.remote(lambda _, x: x, "handle_same"))
    get(scheduler.register_dag.remote("handle_same_dag", ["handle_same"]))
    one, two = ray.put(1), scheduler.call.remote("handle_same", 2)
    assert get(scheduler.call.remote("handle_same", two)) == 2
    assert get(scheduler.call.remote("handle_same", x=[one, {"a": (two, one)}])) == [1, {"a": (2, 1)}]
    assert get(scheduler.call_dag.remote("handle_same_dag", {"handle_same": [two]})) == 2
    get(scheduler.delete_dag.remote("handle_same_dag"))
    get(scheduler.put.remote("handle_refs", [one]))
    assert get(scheduler.get.remote("handle_refs")) == [1]
    with pytest.raises(ray_sched.KeyMissingError):
        get(scheduler.call.remote("handle_same", [scheduler.get.remote("handle_nothing")]))


SHOP = """
import threading
from dataclasses import dataclass

LOCK = threading.Lock()

class SoldOut(Exception):
    pass

@dataclass
class Order:
    count: int

def double(library, order):
    with LOCK:
        if not order.count:
            raise SoldOut("no more")
        return Order(2 * order.count)
"""


@pytest.fixture(params=[0, 20_000], ids=["small", "large"])
def shop(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A module that only this process can import. Large source files travel in a message of their own."""
    name = f"handle_shop_{request.param}"
    (tmp_path / f"{name}.py").write_text(f"{SHOP}# {os.urandom(request.param).hex()}\n")
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module(name)
    del sys.modules[name]
    own_modules.forget([name])


def test_the_programs_own_module_travels(scheduler: Any, shop: Any) -> None:
    get(scheduler.register.remote(shop.double, "handle_double"))
    assert get(scheduler.call.remote("handle_double", shop.Order(2))) == shop.Order(4)
    with pytest.raises(shop.SoldOut, match="no more"):
        get(scheduler.call.remote("handle_double", shop.Order(0)))
    get(scheduler.put.remote("handle_order", shop.Order(3)))
    assert get(scheduler.get.remote("handle_order")) == shop.Order(3)


def test_a_function_that_is_none_is_refused_by_the_result(scheduler: Any) -> None:
    refused = scheduler.register.remote(3, "handle_three")
    with pytest.raises(ray_sched.BadMessageError, match="is not callable"):
        get(refused)


def test_the_handle_serves_as_rays_own(group: Group, scheduler: Any) -> None:
    own = names.find(group.name, names.SCHEDULER)
    assert isinstance(scheduler, ray.actor.ActorHandle)
    assert scheduler == own
    get(own.register.remote(lambda _, x: -x, "handle_negate"))
    assert get(own.call.remote("handle_negate", 1, timeout_s=WAIT_S)) == -1

    @ray.remote(num_cpus=0)
    def task(handle: Any) -> Any:
        return ray.get(handle.call.remote("handle_negate", x=2))

    assert get(task.remote(scheduler)) == -2


def test_an_object_ref_is_refused_also_where_a_handle_is_known(scheduler: Any, client: Client) -> None:
    def with_handle(handle: Any) -> Any:
        return handle.list.remote()

    with pytest.raises(ray_sched.BadMessageError, match="Ray's ObjectRef cannot be sent"):
        client.submit(with_handle, scheduler).result(WAIT_S)
    with pytest.raises(ray_sched.BadMessageError, match="Ray's ObjectRef cannot be sent"):
        client.submit(len, [ray.put(1)]).result(WAIT_S)


@pytest.fixture
def own(group: Group) -> Any:
    return ray.get_actor(
        named_actors.actor_name(group.name, names.SCHEDULER), namespace=named_actors.NAMESPACE
    )


def test_a_call_with_rays_own_handle_follows_its_registration_or_names_our_handle(own: Any) -> None:
    overtaken = []
    for number in range(40):
        registered = own.register.remote(lambda library, n=number: n, f"own_{number}")
        try:
            assert get(own.call.remote(f"own_{number}")) == number
        except ray_sched.FunctionNotFoundError as error:
            overtaken.append(str(error))
        get(registered)
    assert all("get_scheduler()" in text for text in overtaken)
    assert len(overtaken) <= 4, "Ray rarely changes the order"


def test_rays_own_handle_makes_finds_and_cancels_jobs(own: Any, scheduler: Any) -> None:
    get([own.register.remote(lambda _, x: -x, "own_job"), own.limit.remote("own_limit", concurrency=1)])
    assert get(own.future.remote(own.enqueue.remote("own_job", 1))) == -1
    later = get(scheduler.enqueue.options(delay_s=3600, limit="own_limit").remote("own_job", 2))
    assert get(own.cancel.remote(later))
    assert later in [job.id for job in get(own.jobs.remote(function="own_job"))]


def test_rays_own_handle_has_the_documented_methods(own: Any) -> None:
    get([own.put.remote("own_key", 1), own.register.remote(lambda library: library.get("own_key"), "own")])
    get(own.register_dag.remote("own_dag", ["own"]))
    assert get([own.call_dag.remote("own_dag"), own.get.remote("own_key")]) == [1, 1]
    get(own.delete_dag.remote("own_dag"))
    for method, error in [
        (own.call, ray_sched.FunctionNotFoundError),
        (own.call_dag, ray_sched.NoSuchDagError),
        (own.get, ray_sched.KeyMissingError),
    ]:
        with pytest.raises(error, match=r"own_missing.*use ray_sched\.get_scheduler"):
            get(method.remote("own_missing"))
