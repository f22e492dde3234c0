"""Generators and async functions. `test_one_port.py` runs these tests, too."""

import asyncio
import itertools
import os
import time
import uuid

import pytest

import ray_sched
from ray_sched.blobs.reader import Reader
from ray_sched.wire.codec import MAX_UNREAD_ITEMS
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def key():
    return uuid.uuid4().hex


@pytest.fixture(params=["plain", "async"])
def numbers(request, client, key):
    """A remote generator that notes how far it came, and then does what `end` says."""

    def plain(count, end=None, size=0):
        number = 0
        try:
            for number in range(count):
                yield bytes(size) or number
        finally:
            ray_sched.library().set(key).add(number)
        if end is not None:
            end()

    async def waiting(count, end=None, size=0):
        for item in plain(count, end, size):
            yield item

    return client.function(plain if request.param == "plain" else waiting)


def test_items_come_in_order_or_as_a_list(client, numbers):
    async def read():
        return [item async for item in numbers.stream(count=600)]

    assert list(numbers.stream(2000)) == list(range(2000))
    assert asyncio.run(read()) == list(range(600))
    assert list(numbers.stream(0)) == []
    assert numbers(3).result(60) == [0, 1, 2]
    assert list(client.map(numbers, range(40))) == [list(range(count)) for count in range(40)]
    assert client.submit(lambda: sum(numbers.stream(600))).result(60) == sum(range(600))


@pytest.mark.parametrize(("size", "ahead"), [(0, MAX_UNREAD_ITEMS), (1 << 20, 4)])
def test_a_generator_waits_for_its_reader_and_stops_with_it(client, numbers, key, size, ahead):
    for _ in numbers.stream(10**9, size=size):
        client.submit(time.sleep, 0.3).result(60)  # a slow reader
        break
    eventually(lambda: len(client.set(key)), "the generator is closed")
    assert max(client.set(key)) <= ahead


def test_an_error_comes_after_the_items_and_they_are_not_repeated(numbers):
    stream = numbers.options(retries=2).stream(300, lambda: 1 / 0)
    assert list(itertools.islice(stream, 300)) == list(range(300))
    with pytest.raises(ZeroDivisionError):
        next(stream)
    assert list(stream) == []
    with pytest.raises(ray_sched.BadMessageError, match="cannot be streamed"):
        numbers.options(key="once").stream(1)


def test_async_calls_run_side_by_side_up_to_the_limit(client, key, tmp_path):
    go = tmp_path / "go"

    @client.function
    async def wait():
        library = ray_sched.library()
        library.counter(key).add(1)
        executor = str(id(library))  # the executors of a local group share their loop
        asyncio.current_task().set_name(executor)
        most = sum(task.get_name() == executor for task in asyncio.all_tasks())
        while not go.exists():
            await asyncio.sleep(0.5)
        return most

    futures = [wait() for _ in range(330)]
    eventually(lambda: client.counter(key).value == 300, "each of 3 executors runs 100")
    go.touch()
    assert max(future.result(60) for future in futures) == 100


def test_each_async_call_is_stopped_and_repeated_alone(client, key):
    @client.function
    async def wait(name):
        library = ray_sched.library()
        library.set(key).add(name)
        try:
            while library.get(f"{key}/go") is None:
                await asyncio.sleep(0.1)
        finally:
            library.set(f"{key}/ended").add(name)
        return name, "done"

    @client.function
    async def third_time():
        tries = ray_sched.library().counter(f"{key}/tries")
        tries.add(1)
        if tries.value < 3:
            raise ConnectionError
        return tries.value

    others, cancelled = [wait(number) for number in range(12)], wait("cancelled")
    eventually(lambda: len(client.set(key)) == 13, "all run")
    assert cancelled.cancel(force=True)
    with pytest.raises(ray_sched.TimeLimitError):
        wait.options(time_limit_s=0.2)("late").result(60)
    assert third_time.options(retries=2)().result(60) == 3
    eventually(lambda: set(client.set(f"{key}/ended")) == {"cancelled", "late"}, "both tasks end")
    client.put(f"{key}/go", True)
    assert [future.result(60) for future in others] == [(number, "done") for number in range(12)]


def test_async_functions_await_others_also_on_full_executors(client):
    @client.function
    async def double(x):
        return 2 * x

    @client.function
    async def twice(x):
        await asyncio.sleep(0.5)
        return await double(await double(x))

    async def blocks():
        return client.submit(time.sleep, 0.5).result()

    assert list(client.map(twice, range(350), timeout=120)) == [4 * x for x in range(350)]
    with pytest.raises(ray_sched.RaySchedError, match="use await"):
        client.submit(blocks).result(60)


def test_both_work_in_a_dag(client, numbers):
    @client.function
    async def total(items):
        await asyncio.sleep(0)
        return sum(items)

    dag = client.dag(lambda count: total(numbers(count)))
    assert dag(5).result(60) == 10
    client.delete_dag(dag.name)


def test_an_executor_dies_while_it_streams(client):
    def items():
        yield from range(2 * MAX_UNREAD_ITEMS)
        os._exit(1)

    read = []
    with pytest.raises(ray_sched.ExecutorDiedError):
        read.extend(client.function(items).options(retries=1).stream())
    assert len(read) > MAX_UNREAD_ITEMS and read == list(range(len(read)))


@pytest.mark.parametrize("is_near", [True, False], ids=["one machine", "another machine"])
def test_unread_large_items_survive_their_executor(client, tmp_path, monkeypatch, is_near):
    def items(gate):
        for number in range(3):
            yield bytes([number]) * 1_000_000
        while not gate.exists():
            time.sleep(0.01)
        os._exit(1)

    if not is_near:
        monkeypatch.setattr(Reader, "_here", lambda *_: None)
    stream = client.function(items).stream(tmp_path / "gate")
    eventually(lambda: len(stream._items._unread) == 3, "the items are announced")
    (tmp_path / "gate").touch()
    assert isinstance(stream._items.future.exception(WAIT_S), ray_sched.ExecutorDiedError)
    assert [next(stream) for _ in range(3)] == [bytes([number]) * 1_000_000 for number in range(3)]
    with pytest.raises(ray_sched.ExecutorDiedError):
        next(stream)
