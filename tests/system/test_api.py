"""Functions, DAGs and shared state from Python, on a group of real processes."""

from __future__ import annotations

import asyncio
import concurrent.futures
import importlib
import math
import os
import pickle
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.cluster.group import Group
from tests.system.conftest import CONFIG, HOST
from tests.waiting import eventually

pytestmark = pytest.mark.cluster

WAIT_S = 60.0


def square(x: int, scale: int = 1) -> int:
    return x * x * scale


def hold(folder: str, name: str) -> None:
    """Run until the folder has a file `go`."""
    Path(folder, name).touch()
    while not Path(folder, "go").exists():
        time.sleep(0.01)


def once_in(folder: str, name: str) -> bool:
    """Return True for the first call with this name."""
    try:
        Path(folder, name).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


# --- functions ---


def test_a_plain_function_gets_its_arguments_and_nothing_else(client: Client) -> None:
    remote = client.function(square)
    assert remote(12, scale=2).result(WAIT_S) == 288
    assert remote(x=3).result(WAIT_S) == 9
    assert client.submit(math.sqrt, 4).result(WAIT_S) == 2
    pair = client.function(lambda pair: (pair, len(pair)))
    assert pair((1, 2)).result(WAIT_S) == ((1, 2), 2)
    with pytest.raises(TypeError, match="unexpected keyword argument 'sclae'"):
        remote(12, sclae=2)  # type: ignore[call-arg]


def test_every_program_can_call_a_function_with_a_name(client: Client) -> None:
    @client.function(name="api_named")
    def named(x: int) -> int:
        return x + 1

    assert named.name == "api_named"
    with ray_sched.connect(HOST) as other:
        assert other.function("api_named")(1).result(WAIT_S) == 2
    client.function(lambda x: x + 2, name="api_named")
    assert named(1).result(WAIT_S) == 3, "the latest function of a name counts"
    client.function(client.function(square), name="api_named")
    assert named(3).result(WAIT_S) == 9, "a remote function can get a name later"


def test_functions_without_a_name_never_replace_each_other(client: Client) -> None:
    def made(number: int) -> Any:
        def same_name() -> int:
            return number

        return client.function(same_name)

    assert [made(number)().result(WAIT_S) for number in range(3)] == [0, 1, 2]
    assert not [name for name in client.list() if "same_name" in name], "they are not listed"


def test_submit_and_map_use_the_present_values(client: Client) -> None:
    class Model:
        weight = 1

        def predict(self, x: int) -> int:
            return self.weight * x

    model, factor = Model(), 2
    multiply = lambda x: x * factor  # noqa: E731
    assert client.submit(model.predict, 3).result(WAIT_S) == 3
    assert list(client.map(multiply, [1, 2])) == [2, 4]
    model.weight, factor = 5, 10
    assert client.submit(model.predict, 3).result(WAIT_S) == 15
    assert list(client.map(multiply, [1, 2])) == [10, 20]


def test_a_method_can_be_a_remote_function(client: Client) -> None:
    class Account:
        def __init__(self, balance: int) -> None:
            self.balance = balance

        @client.function
        def after(self, payment: int) -> int:
            return self.balance - payment

    assert Account(10).after(3).result(WAIT_S) == 7


def test_an_error_in_a_with_block_cancels_the_calls_that_wait(group: Group, tmp_path: Path) -> None:
    def note(folder: str, x: int) -> None:
        Path(folder, str(x)).touch()
        time.sleep(0.3)

    with pytest.raises(KeyboardInterrupt), ray_sched.connect(HOST) as client:
        futures = [client.submit(note, str(tmp_path), x) for x in range(30)]
        futures[0].result(WAIT_S)
        raise KeyboardInterrupt
    with ray_sched.connect(HOST) as client:
        client.submit(abs, 1).result(WAIT_S)
    assert len(list(tmp_path.iterdir())) < 30


@pytest.mark.parametrize("way", ["as_completed", "wait", "done", "polling", "with", "asyncio"])
@pytest.mark.slow
def test_each_way_to_wait_for_a_nested_call_frees_capacity(client: Client, way: str) -> None:
    @client.function
    def leaves(depth: int) -> int:
        if not depth:
            return 1
        if way == "with":
            with ray_sched.connect() as own:
                futures = [own.submit(lambda: leaves(depth - 1).result()) for _ in range(2)]
            return sum(future.result(0) for future in futures)
        futures = [leaves(depth - 1), leaves(depth - 1)]

        async def gather() -> None:
            await asyncio.gather(*futures)

        if way == "as_completed":
            list(concurrent.futures.as_completed(futures))
        elif way == "wait":
            concurrent.futures.wait(futures)
        elif way == "done":
            assert all(future.done(WAIT_S) for future in futures)
        elif way == "polling":
            while not all(future.done() for future in futures):
                time.sleep(0.01)
        else:
            asyncio.run(gather())
        return sum(future.result(0) for future in futures)

    assert leaves(CONFIG.executor.count + 1).result(WAIT_S) == 2 ** (CONFIG.executor.count + 1)


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_all_executors_can_wait_for_a_call_from_outside(client: Client, tmp_path: Path) -> None:
    def wait_for(folder: str, name: str) -> Any:
        hold(folder, name)
        return ray_sched.connect().future(folder).result(WAIT_S)

    waiting = [client.submit(wait_for, str(tmp_path), name) for name in "abc"]
    eventually(lambda: len([*tmp_path.iterdir()]) == 3, "all executors are taken")
    outside = client.function(square).options(key=str(tmp_path)).enqueue(4)
    (tmp_path / "go").touch()
    assert [each.result(WAIT_S) for each in (*waiting, outside)] == [16] * 4


@pytest.mark.filterwarnings("ignore:this group loses its jobs")
def test_all_executors_can_wait_for_jobs_that_they_retry(client: Client, tmp_path: Path) -> None:
    def repair(folder: str, name: str, job: str) -> Any:
        hold(folder, name)
        return ray_sched.connect().retry(job).result(WAIT_S)

    read = client.function(lambda folder: Path(folder, "go").read_text())
    jobs = {name: read.enqueue(str(tmp_path)) for name in "abc"}
    assert all(isinstance(job.exception(WAIT_S), FileNotFoundError) for job in jobs.values())
    waiting = [client.submit(repair, str(tmp_path), name, job.id) for name, job in jobs.items()]
    eventually(lambda: len([*tmp_path.iterdir()]) == 3, "all executors are taken")
    (tmp_path / "go").touch()
    assert [each.result(WAIT_S) for each in waiting] == [""] * 3


def test_a_function_frees_capacity_while_its_own_event_loop_reads_a_stream(client: Client) -> None:
    @client.function
    def levels(depth: int) -> Any:
        async def read() -> list[int]:
            return [item async for item in levels.stream(depth - 1)]

        yield from asyncio.run(read()) if depth else ()
        yield depth

    depth = CONFIG.executor.count + 1
    assert levels(depth).result(WAIT_S) == [*range(depth + 1)]


def test_a_key_of_a_named_function_holds_when_its_values_change(client: Client, tmp_path: Path) -> None:
    def charge_with(fee: int) -> Callable[[], int]:
        return lambda: fee

    def charged(fee: int, name: str | None) -> int:
        return client.function(charge_with(fee), name=name).options(key=f"{name} {tmp_path}")().result(WAIT_S)

    assert [charged(1, "charge"), charged(2, "charge")] == [1, 1]
    assert [charged(1, None), charged(2, None)] == [1, 2]


@pytest.mark.parametrize("kind", ["function", "recursive", "dag"])
def test_a_key_holds_between_a_program_and_its_functions(client: Client, tmp_path: Path, kind: str) -> None:
    @client.function
    def charge(folder: str) -> None:
        Path(folder, uuid.uuid4().hex).touch()

    @client.function
    def recursive(folder: str) -> Any:
        Path(folder, uuid.uuid4().hex).touch()
        return recursive.options(key=folder)(folder).id if len(os.listdir(folder)) < 2 else None

    @client.dag
    def dag(folder: str) -> Any:
        return charge(folder)

    remote = {"function": charge, "recursive": recursive, "dag": dag}[kind]
    folder = str(tmp_path)
    remote.options(key=folder)(folder).result(WAIT_S)
    client.submit(lambda: remote.options(key=folder)(folder).result(WAIT_S)).result(WAIT_S)
    assert len(os.listdir(folder)) == 1


def test_functions_call_themselves_and_others(client: Client) -> None:
    @client.function
    def fibonacci(n: int) -> int:
        """Makes deeper calls than there are executors, and waits for more of them at once."""
        if n < 2:
            return n
        first, second = fibonacci(n - 1), fibonacci(n - 2)
        return first.result() + second.result()

    assert fibonacci(7).result(WAIT_S) == 13

    def inside(pickled: bytes) -> tuple[int, int]:
        remote = pickle.loads(pickled)
        here = ray_sched.connect()
        return remote(2).result(), here.submit(abs, -3).result()

    remote = client.function(square)
    assert client.submit(inside, pickle.dumps(remote)).result(WAIT_S) == (4, 3)


def test_the_programs_own_modules_are_sent_along(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert client.submit(getattr, 1, "real").result(WAIT_S) == 1
    (tmp_path / "api_late_module.py").write_text(
        "import functools\nclass Point:\n    x = 3\n@functools.lru_cache\ndef half(x):\n    return 1 / x\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("api_late_module")  # after the first call
    assert client.submit(getattr, module.Point(), "x").result(WAIT_S) == 3
    assert client.submit(lambda x: module.half(x) + 1, 2).result(WAIT_S) == 1.5
    with pytest.raises(ZeroDivisionError) as caught:
        client.submit(module.half, 0).result(WAIT_S)
    assert 'api_late_module.py", line 6, in half' in str(caught.value.__cause__)


def test_the_functions_own_error_is_raised(client: Client) -> None:
    class Odd(Exception):
        def __init__(self, number: int) -> None:
            super().__init__(number)
            self.number = number

    def fails(kind: str) -> None:
        if kind == "odd":
            raise Odd(3)
        if kind == "exit":
            raise SystemExit(1)
        {}[kind]

    with pytest.raises(KeyError, match="'name'") as caught:
        client.submit(fails, "name").result(WAIT_S)
    assert isinstance(caught.value, ray_sched.ExecutionError)
    assert "in fails" in str(caught.value.__cause__)
    with pytest.raises(Odd) as odd:
        client.submit(fails, "odd").result(WAIT_S)
    assert odd.value.number == 3
    assert isinstance(pickle.loads(pickle.dumps(caught.value)), KeyError)
    with pytest.raises(ray_sched.ExecutionError) as ended:  # it does not end this program
        client.submit(fails, "exit").result(WAIT_S)
    assert not isinstance(ended.value, SystemExit)


# --- as an Executor ---


def test_asyncio_awaits_futures_and_uses_a_client_as_an_executor(client: Client) -> None:
    async def main() -> list[Any]:
        loop = asyncio.get_running_loop()
        remote = client.function(square)
        return [
            await remote(3),
            await loop.run_in_executor(client, square, 4),
            *await asyncio.gather(*(asyncio.wrap_future(remote(x)) for x in range(3))),
        ]

    assert asyncio.run(main()) == [9, 16, 0, 1, 4]


def test_map_returns_results_in_order_and_the_end_of_a_with_block_waits(group: Group, tmp_path: Path) -> None:
    def note(folder: str, x: int) -> None:
        time.sleep(0.05)
        Path(folder, str(x)).touch()

    with ray_sched.connect(HOST) as client:
        assert list(client.map(square, range(5000))) == [x * x for x in range(5000)]
        assert list(client.map(pow, [2, 3], [3, 2])) == [8, 9]
        for x in range(10):
            client.submit(note, str(tmp_path), x)
        later = client.map(lambda x: time.sleep(0.05 * (x % 100 == 99)) or x, range(500))
    assert len(list(tmp_path.iterdir())) == 10
    assert list(later) == list(range(500))


def test_map_raises_a_calls_own_error_after_the_results_before_it(client: Client) -> None:
    def inverse(x: int) -> float:
        return 1 / (x - 700)

    got: list[float] = []
    with pytest.raises(ZeroDivisionError) as caught:
        for result in client.map(inverse, range(1000)):
            got.append(result)
    assert got == [1 / (x - 700) for x in range(700)]
    assert "in inverse" in str(caught.value.__cause__)


def test_map_takes_long_calls_among_short_ones_and_futures_as_arguments(client: Client) -> None:
    def sometimes_slow(x: int) -> int:
        time.sleep(0.05 * (x % 100 == 99))
        return x

    assert list(client.map(sometimes_slow, range(500), timeout=WAIT_S)) == list(range(500))
    futures = [client.submit(square, x) for x in range(40)]
    assert list(client.map(square, futures)) == [x**4 for x in range(40)]


@pytest.mark.slow
def test_map_with_retries_is_complete_even_if_executors_die(client: Client, tmp_path: Path) -> None:
    def risky(x: int, folder: str = str(tmp_path)) -> int:
        if x == 25 and once_in(folder, str(x)):
            os._exit(1)
        return x

    remote = client.function(risky).options(retries=3)
    assert list(client.map(remote, range(100), timeout=WAIT_S)) == list(range(100))


# --- options ---


def test_retries_repeat_a_call_that_raised(client: Client, tmp_path: Path) -> None:
    def fails_once(folder: str) -> str:
        if once_in(folder, "called"):
            raise ConnectionError("try again")
        return "done"

    remote = client.function(fails_once)
    assert remote.options(retries=1)(str(tmp_path)).result(WAIT_S) == "done"
    with pytest.raises(ray_sched.BadMessageError, match="retries must be an integer >= 0, got -1"):
        remote.options(retries=-1)
    with pytest.raises(TypeError, match="unknown option 'retry': expected one of retries, retry_on"):
        remote.options(retry=1)  # type: ignore[call-arg]


def test_a_time_limit_stops_even_a_function_that_catches_everything(client: Client) -> None:
    def hangs() -> None:
        while True:
            try:
                time.sleep(100)
            except BaseException:
                continue

    limited = client.function(hangs).options(time_limit_s=0.5)()
    with pytest.raises(TimeoutError, match=r"exceeded its time limit of 0\.5 s"):
        limited.result(WAIT_S)


def test_calls_with_the_same_key_run_once(client: Client, tmp_path: Path) -> None:
    def order(folder: str, what: str) -> int:
        time.sleep(0.2)
        Path(folder, str(time.time_ns())).touch()
        return len(list(Path(folder).iterdir()))

    remote, folder = client.function(order).options(key=f"order {tmp_path}"), str(tmp_path)
    tea = "tea" * 100_000  # so large that each call has it in a file of its own
    with ray_sched.connect(HOST) as other:
        same = other.function(order).options(key=f"order {tmp_path}")
        futures = [remote(folder, tea), same(folder, tea), remote(folder, tea)]
        assert [future.result(WAIT_S) for future in futures] == [1, 1, 1]
    assert remote(folder, tea).result(WAIT_S) == 1
    with pytest.raises(ray_sched.RefusedError, match="had different arguments: use another key"):
        remote(folder, "coffee").result(WAIT_S)


@pytest.mark.slow
def test_a_cancelled_call_never_runs_and_a_running_one_is_stopped(client: Client, tmp_path: Path) -> None:
    folder, count = str(tmp_path), CONFIG.executor.count
    running = [client.submit(hold, folder, f"running {number}") for number in range(count)]
    eventually(lambda: len(list(tmp_path.iterdir())) == count, "all of them run", WAIT_S)
    waiting = client.submit(hold, folder, "waiting")
    assert waiting.cancel()
    with pytest.raises(concurrent.futures.CancelledError):
        waiting.result(WAIT_S)
    assert not running[0].cancel(), "it runs"
    assert running[0].cancel(force=True)
    assert client.submit(square, 2).result(WAIT_S) == 4, "its executor works again"
    (tmp_path / "go").touch()
    assert [future.result(WAIT_S) for future in running[1:]] == [None] * (count - 1)
    assert not (tmp_path / "waiting").exists()


# --- DAGs ---


def test_a_dag_is_a_function_that_calls_functions(client: Client) -> None:
    @client.function
    def add(x: Any, y: Any) -> Any:
        return x + y

    @client.function
    def pair(x: Any) -> Any:
        return x, 2 * x

    double = client.register(lambda library, x: 2 * x, "api_double")

    @client.dag
    def computed(x: Any, y: Any = 1) -> Any:
        both: Any = add(x, y)
        again: Any = add(both, both)
        return add([pair(again)], [double(x), {"y": y}])

    assert computed(2).result(WAIT_S) == [(6, 12), 4, {"y": 1}]
    assert computed(y=3, x=2).result(WAIT_S) == [(10, 20), 4, {"y": 3}]

    @client.dag
    def outer(x: Any) -> Any:
        return pair([computed(x), *client.map(add, [x, 1], [x, 1])])

    expected = [[(6, 12), 4, {"y": 1}], 4, 2]
    assert outer(2).result(WAIT_S) == (expected, 2 * expected)
    assert client.submit(lambda: computed(2).result()).result(WAIT_S) == expected[0], "functions call DAGs"


@pytest.mark.parametrize(
    "look",
    [
        lambda result: 1 if result else 2,
        lambda result: result == 3,
        lambda result: result.shape,
        lambda result: f"{result}",
        lambda result: {result},
        lambda result: iter([result]),
    ],
)
def test_a_dag_that_looks_into_a_result_is_refused(client: Client, look: Callable[[Any], Any]) -> None:
    remote = client.function(square)
    dag = client.dag(lambda x: look(remote(x)))
    with pytest.raises(ValueError, match="move the code that inspects them into a remote function"):
        dag(1)


def test_a_dag_takes_no_options_of_its_functions(client: Client) -> None:
    careful = client.function(square).options(retries=3)

    @client.dag
    def same(x: int) -> Any:
        return careful(x)

    with pytest.raises(ValueError, match="set the options on the DAG"):
        same(1)


def test_every_program_can_call_a_dag_with_a_name(client: Client) -> None:
    remote = client.function(square)
    client.dag(client.dag(lambda x, scale=2: remote(x, scale)), name="api_dag")
    with ray_sched.connect(HOST) as other:
        assert other.call_dag("api_dag", [3]).result(WAIT_S) == 18
        assert other.call_dag("api_dag", [3, 1]).result(WAIT_S) == 9
        with pytest.raises(TypeError, match="'api_dag': missing a required argument: 'x'"):
            other.call_dag("api_dag").result(WAIT_S)
        with pytest.raises(ray_sched.RefusedError, match="pass its arguments as a list"):
            other.call_dag("api_dag", {"square": [3]}).result(WAIT_S)
    client.delete_dag("api_dag")


def test_a_dag_is_replaced_without_a_failed_call(client: Client) -> None:
    one = client.function(lambda x: (x, "one"))
    two = client.function(lambda x: (x, "two"))

    def through_one(x: Any) -> Any:
        return one(x)

    def through_two(x: Any) -> Any:
        return two(x)

    versions = [client.dag(through_one, name="api_versions")]
    with ThreadPoolExecutor(1) as threads:
        called = [versions[0](number) for number in range(100)]
        replaced = threads.submit(client.dag, through_two, name="api_versions")
        while not replaced.done():
            called.append(versions[0](0))
        called += [replaced.result()(number) for number in range(100)]
    answers = {future.result(WAIT_S)[1] for future in called}
    assert answers == {"one", "two"}
    assert called[-1].result()[1] == "two"
    client.delete_dag("api_versions")


# --- state ---


@pytest.mark.slow
def test_no_update_of_shared_state_is_lost(client: Client) -> None:
    hits_key, tags_key, cart_key = (f"api_{name}_{uuid.uuid4()}" for name in ("hits", "tags", "cart"))

    def change(number: int) -> None:
        library = ray_sched.library()
        library.counter(hits_key).add(number)
        library.set(tags_key).add(number)
        library.dict(cart_key)[f"article {number}"] = number

    list(client.map(change, range(100)))
    with ray_sched.connect(HOST) as other:
        other.counter(hits_key).add(-50)
    client.counter(hits_key).add(10**12)
    assert client.counter(hits_key).value == sum(range(100)) - 50 + 10**12
    assert client.set(tags_key).value == set(range(100))
    cart = client.dict(cart_key)
    assert dict(cart) == {f"article {number}": number for number in range(100)}
    cart["article 1"] = "changed"
    del cart["article 2"]
    assert (cart["article 1"], "article 2" in cart, len(cart)) == ("changed", False, 99)
    hits, tags = client.counter(hits_key), client.set(tags_key)
    client.submit(lambda: (hits.add(1), tags.add("more"), cart.update(more=1))).result(WAIT_S)
    assert (hits.value, "more" in tags, cart["more"]) == (sum(range(100)) - 50 + 10**12 + 1, True, 1)
    client.delete(cart_key)
    assert (dict(cart), "more" in cart) == ({}, False)
    with pytest.raises(TypeError, match="unhashable"):
        tags.add(["a list"])
    client.delete("api_hits")
    assert client.counter("api_hits").value == 0
    with pytest.raises(ray_sched.KeyMissingError):
        client.get("api_hits")


def test_results_leave_nothing_in_the_store(client: Client, group: Any) -> None:
    def keys() -> int:
        return int(group.status()["kvs"]["keys"])

    def leaves_nothing() -> bool:
        before = keys()
        client.submit(square, 1).result(WAIT_S)
        list(client.map(square, range(500)))
        return keys() == before

    # Others write to the store now and then. Results would add keys each time.
    eventually(leaves_nothing, "calls add no key")
