"""Functions that refer to other objects are sent again when these have changed."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np
import pytest

from ray_sched.code.byte_code import uses_of
from ray_sched.code.captured import Captured

settings = {"scale": 1}
factor: Any = 1


def scaled(x: int) -> int:
    return x * factor


def through_another(x: int) -> list[int]:
    return [scaled(each) for each in range(x)]


def within_another(x: int) -> Callable[[], int]:
    return lambda: x * factor


@pytest.fixture
def is_own_module(monkeypatch: pytest.MonkeyPatch) -> None:
    for function in (scaled, through_another, within_another):
        monkeypatch.setattr(function, "__module__", "__main__")


@pytest.mark.usefixtures("is_own_module")
@pytest.mark.parametrize("function", [scaled, through_another, within_another])
def test_a_new_value_for_a_name_is_noticed(
    function: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    captured = Captured(function)
    assert captured.is_constant and captured.is_same()
    monkeypatch.setitem(globals(), "factor", 10)
    assert not captured.is_same()


def test_a_new_value_for_a_variable_of_the_function_around_is_noticed() -> None:
    offset = 1
    captured = Captured(lambda x: x + offset)
    assert captured.is_constant and captured.is_same()
    offset = 2
    assert not captured.is_same()


def test_objects_that_can_change_are_not_constant() -> None:
    array, numbers = np.zeros(3), [1]
    assert not Captured(lambda: array).is_constant
    assert not Captured(lambda: numbers).is_constant
    assert not Captured(lambda: settings["scale"]).is_constant
    assert not Captured(numbers.count).is_constant


@pytest.mark.parametrize("function", [abs, math.sqrt, np.mean, lambda x: np.mean(x) + len("a") + math.pi])
def test_installed_functions_and_modules_are_constant(function: Callable[..., Any] | ModuleType) -> None:
    assert Captured(function).is_constant  # type: ignore[arg-type]


def test_a_function_that_is_only_called_is_not_passed():
    source = "lambda x: (a(b), m.c(d, e(x)), x.f(m.g), h.i, x(j)(k=l), [n, x(1)], (o if x else p)(1))"
    assert uses_of(eval(source).__code__).passed - {"p"} == {*"bmdghijlno"}
