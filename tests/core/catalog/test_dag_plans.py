"""Which DAGs are refused, and why."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise

import pytest

from ray_sched.core.catalog.dag_plans import plan_of, validate_dag
from ray_sched.errors import FunctionNotFoundError, InvalidDagError
from ray_sched.wire import cloudburst_pb2 as cb


def dag(
    functions: Iterable[str] = "abc",
    links: Iterable[Iterable[str]] = ("ab", "bc"),
    name: str = "d",
    colocated: str = "",
) -> cb.Dag:
    message = cb.Dag(name=name, colocated=list(colocated))
    for function in functions:
        message.functions.add(name=function)
    for source, sink in links:
        message.connections.add(source=source, sink=sink)
    return message


@pytest.mark.parametrize(
    "message",
    [
        dag(),
        dag("a", ()),
        dag("abcd", ("ab", "ac", "bd", "cd")),
        dag("abc", ("ac", "bc")),
        dag("abc", ("ab", "ac")),
        dag(colocated="ab"),
    ],
    ids=["chain", "one function", "diamond", "two sources", "two sinks", "colocated"],
)
def test_valid_dags(message: cb.Dag) -> None:
    validate_dag(message, lambda name: name in "abcd")


NAMES = [f"f{number}" for number in range(10_000)]


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (dag(name=""), "name must not be empty"),
        (dag((), ()), "no functions"),
        (dag(["a", ""], ()), "without a name"),
        (dag(["BEGIN"], ()), "BEGIN"),
        (dag("aba", ["ab"]), "'a' twice"),
        (dag("ab", ["ax"]), "links 'x'"),
        (dag("ab", ["xb"]), "links 'x'"),
        (dag("ab", ["ab", "ab"]), "'a' to 'b' twice"),
        (dag("ab", ["aa", "ab"]), "cycle among 'a'"),
        (dag("abc", ["ab", "bc", "cb"]), "cycle among 'b', 'c'"),
        (dag("ab", ["ab"], colocated="x"), "colocates 'x'"),
        (dag(name="funcs/f"), "cannot be named"),
        (dag(name="ray_sched/dags/g"), "cannot be named"),
        # The message stays short if the request is huge.
        (dag(NAMES, pairwise(NAMES)), "10000 functions: the limit is 1000"),
        (dag(name="x" * 2**20), "too long: the limit is 1024 bytes"),
        (dag(["ä" * 600], ()), "too long"),
        (dag("a", [("a", "x" * 2**20)]), "links 'x{100}'"),
        (dag(NAMES[:500], [("f0", "f1")] * 20_000), "too large"),
        (dag(NAMES[:900], [*pairwise(NAMES[:900]), ("f899", "f0")]), "cycle among 'f0', .{,40} and 895 more"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_dags_are_refused_with_a_short_reason(message: cb.Dag, reason: str) -> None:
    with pytest.raises(InvalidDagError, match=reason) as refused:
        validate_dag(message, lambda name: True)
    assert len(str(refused.value)) < 3000


@pytest.mark.parametrize(
    ("links", "is_chain"),
    [(("ab", "bc"), True), (("ca", "ab"), True), (("ab", "ac"), False), (("ab",), False), ((), False)],
)
def test_only_chains_run_on_one_executor(links: tuple[str, ...], is_chain: bool) -> None:
    assert plan_of(dag("abc", links)).is_chain == is_chain


def test_unregistered_functions_are_named() -> None:
    with pytest.raises(FunctionNotFoundError, match="'b', 'c'"):
        validate_dag(dag(), lambda name: name == "a")
