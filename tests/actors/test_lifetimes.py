"""Values live as long as their holders, on a local group whose store has 16 MB."""

from __future__ import annotations

import fnmatch
import gc
import threading
from collections.abc import Iterator
from unittest import mock

import numpy as np
import pytest

import ray_sched
from ray_sched import Client, KvsError
from ray_sched.kvs.store import Store
from ray_sched.testing import local_group
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.slow

MEGABYTE = 1 << 17
"""In items of an array."""


class Group:
    def __init__(self, client: Client, store: Store) -> None:
        self.client = client
        self._store = store

    def stored(self, pattern: str) -> list[str]:
        return fnmatch.filter(self._store.keys(), pattern)

    def pass_time(self) -> None:
        """Wait until the store has removed what has no holder now."""
        gc.collect()
        key = self.client.share("a clock").key
        eventually(lambda: not self.stored(key))


@pytest.fixture(scope="module")
def group() -> Iterator[Group]:
    with (
        mock.patch.object(Store, "__init__", autospec=True, side_effect=Store.__init__) as opened,
        local_group({"kvs.max_bytes": 16 << 20}) as local,
    ):
        yield Group(local.client, opened.call_args.args[0])


def held_back(group: Group, name: str):
    """Return the options of calls that wait until `resume(name)`."""
    group.client.limit(name, concurrency=1)
    group.client.pause(name)
    return {"limit": name}


def reading(*arrays):
    return lambda: [int(each[0]) for each in arrays]


def test_waiting_calls_keep_their_variables_and_a_full_store_delays_the_next(group: Group) -> None:
    client, options = group.client, held_back(group, "sweep")

    def submit(number: int):
        return client.function(reading(np.full(2 * MEGABYTE, number)), **options)()

    futures = [submit(number) for number in range(6)]
    group.pass_time()
    threading.Timer(1.0, client.resume, ["sweep"]).start()
    futures += [submit(number) for number in range(6, 10)]
    assert [future.result(WAIT_S) for future in futures] == [[number] for number in range(10)]
    arrays = [np.full(4 * MEGABYTE, number) for number in (11, 12, 13)]
    assert client.function(reading(*arrays))().result(WAIT_S) == [11, 12, 13]
    client.function(reading())().result(WAIT_S)
    eventually(lambda: not group.stored("funcs/data~*"))


def test_each_holder_keeps_a_shared_value_and_unrelated_jobs_do_not(group: Group) -> None:
    client, options = group.client, held_back(group, "holders")
    waiting = client.function(lambda value: value, **options)

    def with_value(value):
        handle = client.share(value)
        return lambda *_: handle

    futures = [waiting(client.share(0)), waiting([client.share(1)]), waiting.enqueue(client.share(2))]
    futures.append(client.function(with_value(3), **options)())
    futures.append(client.function(with_value(4), **options).enqueue())
    mapped = client.map(waiting, [[client.share(5)]] * 20)
    client.function(with_value(6), name="named")
    client.put("stored", [client.share(7)])
    client.dict("entries")["one"] = client.share(10)
    with ray_sched.connect() as other:
        other.put("read", other.share(11))
    read = client.get("read")
    client.delete("read")
    client.schedule("yearly", client.function(lambda value: value), "@yearly", args=[client.share(8)])
    client.register(with_value(9), "step")
    client.register_dag("dag", ["step"])
    for _ in range(3):
        assert client.submit(len, client.share("unheld")).result(WAIT_S) == 6
        client.function(abs).enqueue(1).result(WAIT_S)
    group.pass_time()
    assert len(group.stored("ray_sched/shared/*")) == 12

    client.resume("holders")
    assert [future.result(WAIT_S) for future in futures] == [0, [1], 2, 3, 4]
    assert [*mapped] == [[5]] * 20 and client.function("named")().result(WAIT_S) == 6
    assert client.submit(sum, ray_sched.CloudburstReference("stored")).result(WAIT_S) == 7
    assert client.run_now(schedule="yearly").result(WAIT_S) == 8
    assert client.call_dag("dag", {"step": []}).result(WAIT_S) == 9

    assert client.submit(max, read, client.dict("entries")["one"]).result(WAIT_S) == 11

    client.delete("entries")
    client.delete_dag("dag")
    for name in "named", "step":
        client.remove(name)
    client.delete("stored")
    client.unschedule("yearly")
    del futures, mapped, read
    eventually(
        lambda: [gc.collect(), not group.stored("ray_sched/shared/*")][1], details=lambda: group.stored("*")
    )


def test_the_calls_of_a_closed_client_keep_their_code_and_values(group: Group) -> None:
    options = held_back(group, "closed")
    other = ray_sched.connect()
    handle, table = other.share(1), np.full(MEGABYTE * 2, 2)

    @other.dag
    def traced(value):
        return other.function(lambda value: value + 3)(value)

    other.function(lambda value: ray_sched.library().put("sum", value + int(table[0])), **options)(handle)
    job = traced.options(**options).enqueue(handle)
    other.close()
    group.pass_time()
    group.client.resume("closed")
    assert group.client.future(job.id).result(WAIT_S) == 4
    eventually(lambda: group.client.kvs.existing(["sum"]))
    assert group.client.get("sum") == 3
    eventually(lambda: not group.stored(handle.key) and not group.stored("funcs/data~*"))


def test_a_program_that_frees_nothing_gets_the_error_of_a_full_store(group: Group) -> None:
    with ray_sched.connect() as other, pytest.raises(KvsError, match="full"):
        other.share(np.ones(20 * MEGABYTE))
