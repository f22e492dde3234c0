"""A call, also a failed one, frees the variables of its frames without a cyclic collection."""

from __future__ import annotations

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

import ray_sched
from ray_sched.testing import local_group
from tests.waiting import WAIT_S, eventually

pytestmark = pytest.mark.usefixtures("without_collections")
references: list[weakref.ref[set[int]]] = []


def watched() -> set[int]:
    data = {1}
    references.append(weakref.ref(data))
    return data


def fail(_: object) -> None:
    data = watched()
    raise ValueError(len(data))


def fail_with_cause(item: object) -> None:
    try:
        fail(item)
    except ValueError as error:
        raise ValueError from error


def generate(item: object) -> Iterator[None]:
    yield
    fail(item)


async def fail_later(item: object) -> None:
    await asyncio.sleep(0)
    fail(item)


async def generate_later(item: object):
    yield
    await fail_later(item)


async def hang(_: object) -> int:
    data = watched()
    await asyncio.Event().wait()
    return len(data)


def in_dag(client, function):
    remote = client.function(function)
    return client.dag(lambda item: remote(remote(item)))


WAYS = {
    "plain": lambda client: client.submit(fail, 1).result(WAIT_S),
    "cause": lambda client: client.submit(fail_with_cause, 1).result(WAIT_S),
    "threads": lambda client: client.function(fail, threads=2)(1).result(WAIT_S),
    "async": lambda client: client.submit(fail_later, 1).result(WAIT_S),
    "time limit": lambda client: client.function(hang, time_limit_s=1)(1).result(WAIT_S),
    "generator": lambda client: client.submit(generate, 1).result(WAIT_S),
    "stream": lambda client: list(client.function(generate).stream(1)),
    "async stream": lambda client: list(client.function(generate_later).stream(1)),
    "map": lambda client: list(client.map(fail, range(50))),
    "batch": lambda client: client.function(fail, batch_size=2)(1).result(WAIT_S),
    "dag": lambda client: in_dag(client, fail)(1).result(WAIT_S),
    "async dag": lambda client: in_dag(client, fail_later)(1).result(WAIT_S),
}


@pytest.fixture
def without_collections() -> Iterator[None]:
    references.clear()
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.slow
def test_a_failed_call_keeps_no_local_variables(way: str) -> None:
    with local_group({"executor.count": 1}) as group:
        with pytest.raises((ValueError, ray_sched.errors.TimeLimitError)):
            WAYS[way](group.client)
        eventually(lambda: references and not any(each() for each in references))
