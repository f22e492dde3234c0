"""Limits and locks, with real executors."""

import asyncio
import concurrent.futures
import itertools
import random
import time

import pytest

import ray_sched
from ray_sched.errors import BadMessageError, DeadlockError, NoSuchLimitError, TimeLimitError
from tests.commands import run
from tests.programs.conftest import HOST
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def client(group):
    with ray_sched.connect(group) as client:
        yield client


@pytest.fixture
def other(group):
    with ray_sched.connect(group) as client:
        yield client


def test_calls_at_once_for_programs_maps_jobs_and_async_functions(client, other):
    def work(_):
        began = time.monotonic()
        time.sleep(0.02)
        return began, time.monotonic()

    async def work_async(_):
        began = time.monotonic()
        await asyncio.sleep(0.02)
        return began, time.monotonic()

    client.limit("two", concurrency=2)
    futures = [client.function(work_async).options(limit="two")(i) for i in range(10)]
    futures += [other.function(work).options(limit="two", detached=True)(i) for i in range(10)]
    spans = [*other.map(other.function(work).options(limit="two"), range(10))]
    spans += [future.result() for future in futures]
    changes = sorted([(began, 1) for began, _ in spans] + [(ended, -1) for _, ended in spans])
    assert max(itertools.accumulate(change for _, change in changes)) <= 2


def test_a_rate_holds_for_every_window(client):
    client.limit("four", rate="4/s")
    now = client.function(lambda _: time.monotonic()).options(limit="four")
    starts = sorted(client.map(now, range(10)))
    # A process may be suspended between the report of its start and its first line.
    assert min(later - earlier for earlier, later in zip(starts, starts[4:], strict=False)) > 0.75


def test_bad_limits_are_refused_in_words(client):
    client.limit("known", concurrency=1)
    with pytest.raises(NoSuchLimitError, match=r"Existing limits:.*'known'"):
        client.function(abs).options(limit="unknown")(1).result()
    for settings in ({}, {"concurrency": 0}, {"concurrency": 1.5}, {"rate": "100/week"}, {"rate": 100}):
        with pytest.raises(BadMessageError, match=r"must be|requires"):
            client.limit("bad", **settings)


def test_the_jobs_of_one_customer_run_in_order(client, tmp_path):
    @client.function
    def ship(customer, order):
        time.sleep(random.random() / 100)
        if order % 7 == 3 and not (mark := tmp_path / f"failed-{order}").exists():
            mark.touch()
            raise ConnectionError
        with open(tmp_path / f"{customer}", "a") as file:
            print(order, file=file)

    jobs = [ship.options(lock=f"customer-{i % 2}", retries=1, detached=True)(i % 2, i) for i in range(40)]
    assert [job.result() for job in jobs] == [None] * 40
    for customer in (0, 1):
        assert [*map(int, (tmp_path / f"{customer}").read_text().split())] == [*range(customer, 40, 2)]


def test_a_stock_is_not_oversold(client, other, tmp_path):
    def sell(item):
        left = ray_sched.library().get(item)
        time.sleep(0.005)
        return bool(left and ray_sched.library().put(item, left - 1))

    client.put(item := str(tmp_path), 10)
    sales = [each.function(sell).options(lock=item)(item) for _ in range(15) for each in (client, other)]
    assert sum(sale.result() for sale in sales) == 10


@pytest.mark.nightly
def test_a_call_that_is_stopped_has_ended_when_the_next_one_starts(client, tmp_path):
    def write_for_ever():
        while True:
            with open(tmp_path / "log", "a") as file:
                file.write(".")

    def grows():
        before = (tmp_path / "log").stat().st_size
        time.sleep(0.05)
        return (tmp_path / "log").stat().st_size > before

    stopped = client.function(write_for_ever).options(lock="log", time_limit_s=0.5)()
    following = client.function(grows).options(lock="log")()
    assert isinstance(stopped.exception(), TimeLimitError) and following.result() is False


@pytest.mark.parametrize("rule", [{"lock": "async"}, {"limit": "async"}])
def test_a_stopped_async_call_has_cleaned_up_when_the_next_one_starts(client, tmp_path, rule):
    async def roll_back():
        try:
            (tmp_path / "begun").touch()
            await asyncio.sleep(1000)
        finally:
            await asyncio.sleep(0.2)
            (tmp_path / "clean").touch()

    def has_begun():
        """On a busy machine, the time may be over before its first step."""
        stopped = client.function(roll_back).options(time_limit_s=0.2, **rule)()
        following = client.function((tmp_path / "clean").exists).options(**rule)()
        assert isinstance(stopped.exception(), TimeLimitError)
        assert following.result() == (tmp_path / "begun").exists()
        return following.result()

    client.limit("async", concurrency=1)
    eventually(has_begun, "the call is stopped while it waits")


def test_a_batch_has_the_locks_of_all_its_calls(client):
    inner = client.function(abs).options(lock="second")
    batch = client.function(lambda items: [inner(-1).result() for _ in items], batch_size=2, batch_wait_s=60)
    futures = [batch.options(lock=lock)(0) for lock in ("first", "second")]
    assert all(isinstance(future.exception(), DeadlockError) for future in futures)


def test_a_call_may_wait_for_the_lock_of_a_caller_that_has_ended(client, tmp_path):
    inner = client.function(abs).options(lock="was held")
    follow_up = client.function(lambda: (tmp_path / "done").write_text(str(inner(-1).result())))
    client.function(lambda: [follow_up().id]).options(lock="was held")().result()
    eventually((tmp_path / "done").exists, "the follow-up has its result")


def test_waiting_for_a_call_with_the_same_lock_is_an_error_at_once(client):
    inner = client.function(abs).options(lock="same")
    between = client.function(lambda: inner(-1).result())
    ways = [
        lambda: inner(-1).result(),
        lambda: concurrent.futures.wait([inner(-1)]),
        lambda: client.submit(abs, inner(-1)).result(),
        lambda: [*client.map(inner, [-1])],
        lambda: between().result(),
    ]
    for way in ways:
        with pytest.raises(DeadlockError, match="'same'"):
            client.function(way).options(lock="same")().result()
    later = client.function(lambda: inner.enqueue(-5).id).options(lock="same")().result()
    assert client.future(later).result() == 5


def test_functions_on_all_executors_wait_for_a_lock_that_the_program_uses_too(client):
    inner = client.function(lambda x: time.sleep(0.005) or x).options(lock="shared")
    outer = client.function(lambda x: inner(x).result())
    futures = [function(i) for i in range(15) for function in (outer, inner)]
    assert [future.result(60) for future in futures] == [i for i in range(15) for _ in range(2)]


@pytest.mark.nightly
def test_status_shows_use_and_queue(client, tmp_path):
    def wait():
        while not (tmp_path / "go").exists():
            time.sleep(0.01)

    client.limit("shown", concurrency=1)
    first = client.function(wait).options(limit="shown", lock="door")()
    client.function(abs).options(limit="shown")(1)
    large = client.submit(bytes, 2_000_000)
    large.exception()
    rows = []

    def has_limits():  # `status` leaves out an actor that is slow to answer
        rows[:] = [line.split() for line in run("status", "--host", HOST).stdout.splitlines()]
        return ["LIMIT", "IN", "USE", "WAITING"] in rows

    try:
        eventually(has_limits, "the Ingress answers")
    finally:
        (tmp_path / "go").touch()
    assert ["shown", "1", "of", "1", "at", "once", "1"] in rows
    assert ["door", first.id, "1"] in rows and [HOST, "1", "2.0", "MB"] in rows
