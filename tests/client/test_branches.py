"""A DAG whose function tests an argument or a result takes the right branch, or raises an error."""

from __future__ import annotations

import inspect
import pickle
import sys
from collections import OrderedDict, deque, namedtuple
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

import pytest

from ray_sched.client import tracing
from ray_sched.client.client import Client
from ray_sched.errors import InvalidDagError
from ray_sched.serialization import pickling

UNSET = object()
Pair = namedtuple("Pair", "left right")


def same(value: Any) -> Any:
    """As a remote function that returns its argument."""
    trace = tracing.current()
    remote: Any = SimpleNamespace(function=lambda value: value, has_options=False, is_plain=True)
    return value if trace is None else trace.add(remote, [value], {})


def run(dag: Callable[..., Any], *args: Any) -> Any:
    calls = tracing.trace(dag, inspect.signature(dag))
    step = pickle.loads(pickling.dumps(tracing.step_function(dict(enumerate(calls)), []), 4))
    return step(None, *[args[position] for position in tracing.inputs_of(calls)])


def is_missing(value: Any) -> bool:
    return value is None


def matches(value: Any) -> bool:
    match value:
        case None | str():
            return True
    return False


@pytest.mark.parametrize(
    ("test", "special"),
    [
        (lambda y: y is None, None),
        (lambda y: 0 if y is not None else 1, None),
        (lambda y: None is y, None),
        (lambda y: y is True, True),
        (lambda y: y is UNSET, UNSET),
        (is_missing, None),
        (lambda y: (z := y) is None and z, None),
        (lambda y: any(each is None for each in (1, y)), None),
        (lambda y: (options := {"y": y}) and options["y"] is None, None),
        (lambda y: (options := {"y": y}) and options.get("y") is None, None),
        (lambda y: SimpleNamespace and (lambda options: options.y is None)(SimpleNamespace(y=y)), None),
        (lambda y: same(y) is None, None),
        (lambda y: isinstance(y, str), "text"),
        (lambda y: isinstance(y, (list, str)), "text"),
        (lambda y: isinstance(same(y), list | str | None), None),
        (matches, None),
        (matches, "text"),
    ],
)
def test_a_call_that_needs_the_other_branch_fails(test: Callable[[Any], Any], special: Any) -> None:
    def dag(y: Any) -> Any:
        return same("special") if test(y) else same("usual")

    assert run(dag, 5) == dag(5) == "usual"
    with pytest.raises(ValueError, match=r"traced with the other branch of line \d+ of .*test_branches\.py"):
        run(dag, special)


@pytest.mark.parametrize(
    "test",
    [
        lambda y: type(y) is int,
        lambda y: y.__class__ is int,
        lambda y: callable(same(y)),
        lambda y: isinstance(y, Iterable),
        lambda y: y == 1,
        lambda y: f"{y!r}",
    ],
)
def test_other_tests_are_refused(test: Callable[[Any], Any]) -> None:
    before = sys.gettrace()
    with pytest.raises(InvalidDagError, match="is not known yet"):
        run(lambda y: same(test(y)), 5)
    assert sys.gettrace() is before


@pytest.mark.parametrize(
    "wrap",
    [
        lambda y: OrderedDict(y=y),
        lambda y: Pair(1, y),
        lambda y: [deque([y])],
        lambda y: SimpleNamespace(y=y),
        lambda y: lambda: y,
    ],
)
def test_a_placeholder_inside_another_object_is_refused(client: Client, wrap: Callable[[Any], Any]) -> None:
    show = client.function(repr)
    with pytest.raises(InvalidDagError, match=r"^the argument y .* plain list, tuple or dict"):
        client.dag(lambda y: show(wrap(y)))(1)
    with pytest.raises(InvalidDagError, match=r"^the result of 'repr' .* plain list, tuple or dict"):
        client.dag(lambda y: wrap(show(y)))(1)


def test_a_dag_in_an_installed_package_is_checked_too() -> None:
    dag = eval(compile("lambda y: same(y is None)", "/lib/site-packages/dags.py", "eval"))
    with pytest.raises(ValueError, match="the argument y is None"):
        run(dag, None)


def test_a_variable_may_be_none_until_it_has_a_result() -> None:
    def dag(x: Any) -> Any:
        total = None
        for number in range(3):
            total = same(x) if total is None else same([total, number])
        return total

    assert run(dag, 5) == dag(5) == [[5, 1], 2]
    assert [call.steps for call in tracing.trace(dag, inspect.signature(dag))] == [[], [0], [1]]
