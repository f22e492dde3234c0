"""Registered functions and DAGs, which are called by name, as in Cloudburst."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

import ray_sched
from ray_sched import Client, CloudburstReference, Continuation
from tests.system.conftest import CONFIG
from tests.waiting import WAIT_S

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def dags(client: Client) -> Iterator[None]:
    """Three DAGs to call one after the other. The second has two sources, which both get the result."""
    client.register(lambda _, x: x + 1, "cb_increase")
    client.register(lambda _, x: x * x, "cb_square")
    client.register(lambda _, word, x: [word, x], "cb_word")
    client.register(lambda _, x, pair: (pair, x), "cb_join")
    client.register(lambda _, pair, x: f"{pair[0]} {pair[1]} {x}", "cb_say")
    client.register_dag("cb_first", ["cb_increase"])
    client.register_dag(
        "cb_second",
        ["cb_square", "cb_word", "cb_join"],
        [("cb_square", "cb_join"), ("cb_word", "cb_join")],
    )
    client.register_dag("cb_last", ["cb_say"])
    yield
    for dag in ("cb_first", "cb_second", "cb_last"):
        client.delete_dag(dag)


def test_a_dag_continues_with_other_dags(client: Client, dags: None) -> None:
    client.put("cb_key", 2)
    arguments = {"cb_increase": [CloudburstReference("cb_key")]}
    then = Continuation("cb_second", {"cb_word": ["nine is"]}, Continuation("cb_last", {}))
    future = client.call_dag("cb_first", arguments, continuation=then, output_key="cb_output")
    assert future.get(WAIT_S) == client.get("cb_output") == "nine is 3 9"


def test_an_error_ends_the_continuations(client: Client, dags: None) -> None:
    then = Continuation("cb_last", {"cb_say": [("a", "b")]})
    with pytest.raises(TypeError):
        client.call_dag("cb_first", {"cb_increase": ["text"]}, continuation=then).get(WAIT_S)
    then = Continuation("cb_nowhere", {})
    with pytest.raises(ray_sched.NoSuchDagError, match="cb_nowhere"):
        client.call_dag("cb_first", {"cb_increase": [2]}, continuation=then).get(WAIT_S)


def test_a_registered_function_gets_a_library(client: Client) -> None:
    def use(library: Any, key: str) -> Any:
        library.put(key, ["kept"])
        ip, thread_id = library.getid()
        return library.get(key), ip, type(thread_id).__name__

    used = client.register(use, "cb_use")
    assert used("cb_kept").get(WAIT_S) == (["kept"], CONFIG.host, "int")
    assert client.get("cb_kept") == ["kept"]


def test_a_request_sees_the_effect_of_the_one_before(client: Client) -> None:
    client.register(lambda _: "ran", "cb_once")
    for _ in range(5):
        client.register_dag("cb_short", ["cb_once"])
        assert client.call_dag("cb_short").get(WAIT_S) == "ran"
        client.delete_dag("cb_short")
        with pytest.raises(ray_sched.NoSuchDagError):
            client.call_dag("cb_short").get(WAIT_S)


def test_a_dag_is_replaced_and_unknown_function_names_are_refused(client: Client) -> None:
    client.register(lambda _, x: x + 1, "cb_plus")
    client.register(lambda _, x: x * 10, "cb_times")
    client.register_dag("cb_line", ["cb_plus"])
    client.register_dag(
        "cb_line", ["cb_plus", "cb_times"], [("cb_plus", "cb_times")], replace=True, num_replicas=2
    )
    assert client.call_dag("cb_line", {"cb_plus": [1]}).get(WAIT_S) == 20
    with pytest.raises(ray_sched.RefusedError, match="has no function 'cb_plsu'"):
        client.call_dag("cb_line", {"cb_plsu": [1]}).get(WAIT_S)
    client.delete_dag("cb_line")


def test_the_result_of_a_dag_with_several_sinks_is_that_of_one_of_them(client: Client) -> None:
    client.register(lambda _, x: x + 1, "cb_left")
    client.register(lambda _, x: x * 10, "cb_right")
    client.register_dag("cb_sinks", ["cb_left", "cb_right"])
    for number in range(2, 12):  # the other result of an earlier call is ignored
        result = client.call_dag("cb_sinks", {"cb_left": [number], "cb_right": [number]}).get(WAIT_S)
        assert result in (number + 1, number * 10)
    client.delete_dag("cb_sinks")
