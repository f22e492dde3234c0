"""Which arguments count as the same for calls with a `key`."""

from __future__ import annotations

import subprocess
import sys
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np
import pytest

from ray_sched.client.uploads.fingerprints import fingerprint_of, hash_arguments
from ray_sched.code.captured import Captured
from ray_sched.serialization.values import to_value
from ray_sched.wire import cloudburst_pb2 as cb
from tests.blobs.files import as_argument


def hash_of(*args: Any, shares: bool = False, **keywords: Any) -> bytes:
    values = [(as_argument if shares else to_value)(argument) for argument in (*args, *keywords.values())]
    call = cb.FunctionCall(arguments=cb.Arguments(values=values, keywords=keywords))
    hash_arguments(call.arguments)
    return call.arguments.hash


def text(word: str) -> str:
    """Return an equal string that is another object."""
    return "".join(word)


ARRAY = np.arange(100_000.0)


@pytest.mark.parametrize(
    ("one", "equal", "other"),
    [
        (ARRAY, ARRAY.copy(), ARRAY[::-1]),
        (["aa", "aa"], [text("aa"), text("aa")], ["aa", "ab"]),
        ({"a": {"b", "c"}}, {"a": {"c", "b"}}, {"a": {"b"}}),
        (1, 1, True),
        (len, len, max),
    ],
    ids=["array", "strings", "sets", "numbers", "functions"],
)
def test_equal_arguments_have_the_same_hash(one: Any, equal: Any, other: Any) -> None:
    assert hash_of(one) == hash_of(equal) == hash_of(one, shares=True) != hash_of(other)


def test_cycles_have_hashes_too() -> None:
    def cycle(number: int) -> list[Any]:
        made: list[Any] = [number]
        made.append(made)
        return made

    assert hash_of(cycle(1)) == hash_of(cycle(1)) != hash_of(cycle(2))


def test_the_order_of_named_arguments_does_not_matter() -> None:
    assert hash_of(1, a=2, b=3) == hash_of(1, b=3, a=2) != hash_of(1, a=3, b=2)


PROGRAM = """
from dataclasses import dataclass
from enum import Enum
from tests.client.uploads.test_fingerprints import hash_of

class Size(Enum):
    SMALL = 1

@dataclass
class Order:
    items: set
    size: Size = Size.SMALL

    def total(self):
        return len(self.items)

limit = Order({"x"})
print(hash_of(Order({"apple", "pear", "plum"}), lambda order: order.total() < limit.total()).hex())
"""


@pytest.mark.slow
def test_a_program_that_runs_again_has_the_same_hashes_unless_its_code_has_changed() -> None:
    changed = PROGRAM.replace("len(self.items)", "2 * len(self.items)")
    first, again, other = (
        subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
        for code in (PROGRAM, f"# a comment\n{PROGRAM}", changed)
    )
    assert first == again != other


class Rate:
    percent = 1

    def __init__(self, base: int = 0) -> None:
        self.base = base

    def of(self, x: int) -> int:
        return self.base + x * self.percent


def calling(function: Any) -> Any:
    return lambda x: function(x)  # noqa: PLW0108


@pytest.mark.parametrize(
    ("make", "one", "other"),
    [
        (lambda x: partial(pow, x), 2, 5),
        (lambda x: partial(int, base=x), 2, 5),
        (partial, min, max),
        (lambda x: Rate(x).of, 2, 5),
        (lambda x: x.count, "a", "b"),
        (itemgetter, 0, 1),
        (calling, min, max),
        (lambda x: partial(map, lambda y: x), 2, 5),
    ],
)
def test_functions_that_carry_other_values_have_other_fingerprints(make: Any, one: Any, other: Any) -> None:
    first, again, second = (fingerprint_of(Captured(make(value))) for value in (one, one, other))
    assert first == again != second


def test_the_attributes_of_a_class_are_part_of_fingerprints(monkeypatch: pytest.MonkeyPatch) -> None:
    function, argument = fingerprint_of(Captured(Rate().of)), hash_of(Rate())
    monkeypatch.setattr(Rate, "percent", 2)
    assert fingerprint_of(Captured(Rate().of)) != function
    assert hash_of(Rate()) != argument


def test_json_numbers_are_equal_only_if_all_their_digits_are() -> None:
    def hash_of(number: str) -> bytes:
        given = cb.Arguments(values=[cb.Value(body=b'{"amount": %s}' % number.encode(), type=cb.JSON)])
        hash_arguments(given)
        return given.hash

    assert hash_of("1.5") == hash_of("1.50") == hash_of("15e-1")
    different = ["1.0", "1.000000000000000001", "1.000000000000000002", "1e400", "2e400"]
    assert len({*map(hash_of, different)}) == len(different)
