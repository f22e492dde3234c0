"""Calls do not see what earlier ones have changed in the objects that a function carries."""

from __future__ import annotations

import functools
import gc
import inspect
from collections.abc import Callable, Iterator
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.functions import plain
from ray_sched.client.tracing import TracedCall, arguments_function, step_function
from ray_sched.executor.code.fresh_functions import MAX_BYTES, fresh
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.serialization import own_modules
from ray_sched.wire import calls_pb2 as pb
from tests.executor.bench import Bench
from tests.executor.played_ingress import arguments_of


@pytest.fixture(autouse=True)
def _own_module() -> None:
    """Executors know which modules a program has sent: here, this one."""
    own_modules.find()


class Counter:
    def __init__(self) -> None:
        self.count = 0

    def add(self, number: int = 1) -> int:
        self.count += number
        return self.count

    __call__ = add


def add_to(seen: list[int], number: int = 1) -> int:
    seen.append(number)
    return sum(seen)


def with_default(number: int = 1, seen: list[int] = []) -> int:  # noqa: B006
    return add_to(seen, number)


def with_keyword(number: int = 1, *, seen: list[int] = []) -> int:  # noqa: B006
    return add_to(seen, number)


def closure() -> Callable[..., int]:
    count = None

    def count_on(number: int = 1) -> int:
        nonlocal count
        count = (count or 0) + number
        return count

    return count_on


def decorated() -> Callable[..., int]:
    inner = closure()
    return functools.wraps(inner)(lambda number=1: inner(number))


def recursive() -> Callable[..., int]:
    seen: list[int] = []

    def add(number: int = 1) -> int:
        return add_to(seen, 1) if number == 1 else add(number - 1) + 1

    return add


def array() -> Callable[..., int]:
    large = np.zeros(LARGE_BYTES)

    def add(number: int = 1) -> int:
        large[:] += number
        return int(large[-1])

    return add


CHANGED = {
    "a method": Counter().add,
    "an object that can be called": Counter(),
    "a partial function": functools.partial(add_to, []),
    "a default value": with_default,
    "the default value of a keyword": with_keyword,
    "a variable of an enclosing function": closure(),
    "a function in another one": decorated(),
    "a function that calls itself": recursive(),
    "a large array": array(),
}


@pytest.mark.parametrize("function", CHANGED.values(), ids=CHANGED)
def test_each_call_gets_the_objects_as_they_were_sent(function: Any) -> None:
    each = fresh(function)
    assert [each() for _ in range(3)] == [1, 1, 1]
    assert each(2) == 2
    assert inspect.signature(each) == inspect.signature(function)


def without_change() -> Callable[..., Any]:
    names, offset = ("a", "b"), 3
    return lambda number, scale=2: (names, len(names) * scale + offset + number)


@functools.cache
def cached(number: int) -> list[int]:
    return [number]


plain_remote = SimpleNamespace(function=without_change(), is_plain=True)


def dag_function() -> Any:
    """Three calls that one function of a DAG makes, with all kinds of arguments."""
    mixed = ("list", (("value", 1), ("dict", (("key", ("input", 0)),))))
    calls = {
        0: TracedCall(plain_remote, "first", [mixed], {}, [0]),
        1: TracedCall(plain_remote, "second", [("step", 0)], {"word": ("value", "x")}, [], [0]),
        2: TracedCall(None, "result", [("step", 1)], {}, [], [0, 1]),
    }
    return step_function(calls, [1])


UNCHANGED = {
    "a function of a DAG": dag_function(),
    "the function that gets a DAG's arguments": arguments_function(("dag", inspect.signature(add_to))),
    "a function without objects": add_to,
    "constants": without_change(),
    "a built-in function": len,
    "a method of a built-in type": str.upper,
    "a function of an installed package": np.add,
    "a function that keeps its results": cached,
    "a class": Counter,
    "a method of a class": functools.partial(int, base=2),
    "what cannot be pickled": functools.partial(next, (number for number in range(3))),
}


@pytest.mark.parametrize("function", UNCHANGED.values(), ids=UNCHANGED)
def test_other_functions_are_called_as_they_are(function: Any) -> None:
    assert fresh(function) is function


class Model(Counter):
    loads = 0

    def __init__(self) -> None:
        super().__init__()
        self.table = {number: str(number) for number in range(MAX_BYTES // 4)}
        self.weights = np.zeros(LARGE_BYTES)

    def __setstate__(self, state: dict[str, Any]) -> None:
        Model.loads += 1
        vars(self).update(state)

    def read(self, number: int) -> str:
        return self.table[number]

    def train(self) -> int:
        self.weights[-1] += 1
        return int(self.weights[-1])

    def counts(self) -> Iterator[int]:
        yield self.add()
        yield self.add()


@pytest.mark.parametrize("method", ["add", "train"])
def test_calls_do_not_see_changes_of_a_large_object(method: str) -> None:
    each = fresh(getattr(Model(), method))
    assert [each() for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize("size", [100_000, 750_000])
def test_a_later_value_does_not_overwrite_the_file_of_a_functions_array(size: int) -> None:
    with shared_files.new_file() as (file, name):
        shared_files.write_parts(file, [memoryview(bytes([7]) * size)])
    [buffer] = shared_files.content_of(name).parts
    distinct = fresh(functools.partial(lambda array: {*array.tolist()}, np.frombuffer(buffer, "u1")))
    del buffer
    gc.collect()  # only the copies use the file now
    shared_files.remove(name)
    own_spare = [each for each in shared_files.spares_for(size) if name in each]
    with shared_files.new_file(reuses=own_spare) as (file, later):
        shared_files.write_parts(file, [memoryview(bytes(size))])
    shared_files.remove(later)
    assert own_spare and distinct() == {7}


def test_large_arrays_are_copied_in_a_python_without_memfd(monkeypatch: pytest.MonkeyPatch) -> None:
    def count(array: Any) -> int:
        array[0] += 1
        return int(array[0])

    monkeypatch.delattr("os.memfd_create", raising=False)
    each = fresh(functools.partial(count, np.zeros(100_000)))
    assert [each() for _ in range(3)] == [1, 1, 1]


@pytest.mark.parametrize(
    "array",
    [
        np.ma.array(np.zeros(LARGE_BYTES)),
        np.zeros(LARGE_BYTES).view(np.recarray),
        np.zeros(LARGE_BYTES, "timedelta64[s]"),
        np.zeros(2 * LARGE_BYTES)[::2],
    ],
    ids=["masked", "recarray", "durations", "strided"],
)
def test_calls_do_not_see_changes_of_a_large_array_that_is_pickled_without_a_buffer(array: Any) -> None:
    def count() -> int:
        array[0] = array[0] + np.ones((), array.dtype)
        return int(array[0].astype(int))

    each = fresh(count)
    assert [each() for _ in range(3)] == [1, 1, 1]


def test_a_large_object_that_no_call_changes_is_not_loaded_again() -> None:
    before, each = Model.loads, fresh(Model().read)
    assert [each(number) for number in range(3)] == ["0", "1", "2"]
    assert Model.loads == before


def test_calls_that_overlap_do_not_share_a_large_object() -> None:
    each = fresh(Model().counts)
    assert [*zip(each(), each(), strict=True)] == [(1, 1), (2, 2)]
    assert [*each()] == [1, 2]


total = 0


def test_global_variables_stay() -> None:
    def add(seen: list[int]) -> int:
        global total
        total += 1
        return add_to(seen, total)

    each = fresh(functools.partial(add, []))
    assert [each() for _ in range(3)] == [1, 2, 3]


def test_items_of_one_message_do_not_see_each_other_either(bench: Bench) -> None:
    functions = Functions(bench.kvs.get, None)
    bench.register_native("add", plain(Counter().add))
    bench.register_native("with a library", lambda library, seen=[]: add_to(seen))
    assert [functions.get("add")(None, 2) for _ in range(3)] == [2, 2, 2]
    bench.start()
    runs = bench.ingress.send(pb.CallHeader(name="add"), [*map(arguments_of, (1, 2, 3))])
    assert [*map(bench.ingress.result, runs)] == [1, 2, 3]
    assert [functions.get("with a library")(None) for _ in range(3)] == [1, 1, 1]


def test_an_object_with_a_library_keeps_its_state(bench: Bench) -> None:
    class Model:
        def __init__(self, library: object) -> None:
            self.calls = 0

        def run(self, library: object) -> int:
            self.calls += 1
            return self.calls

    functions = Functions(bench.kvs.get, None)
    bench.register("model", (Model, ()))
    assert [functions.get("model")(None) for _ in range(3)] == [1, 2, 3]
