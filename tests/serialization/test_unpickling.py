"""A program's own classes, whose objects come back from other processes."""

from __future__ import annotations

import dataclasses
import enum
import gc
import subprocess
import sys
import weakref
from typing import Any

import cloudpickle
import pytest

from ray_sched.serialization import pickling, unpickling

PROGRAM = """
import enum, sys
import cloudpickle

class Point:
    unit = "m"
    def __init__(self, x): self.x = x
    def text(self): return "sent"

class Color(enum.Enum):
    RED = 1

sys.stdout.buffer.write(cloudpickle.dumps([Point(1), Color.RED]))
"""


class Point:
    unit = "km"

    def __init__(self, x: int) -> None:
        self.x = x

    def text(self) -> str:
        return "own"


class Color(enum.Enum):
    RED = 1


@pytest.fixture(scope="module")
def sent() -> bytes:
    """Objects of another program, whose classes have the same names."""
    return subprocess.run([sys.executable, "-c", PROGRAM], check=True, capture_output=True, timeout=60).stdout


@pytest.fixture
def is_main(monkeypatch: pytest.MonkeyPatch) -> None:
    for own in (Point, Color):
        monkeypatch.setattr(own, "__module__", "__main__")
        monkeypatch.setattr(sys.modules["__main__"], own.__name__, own, raising=False)


@pytest.mark.usefixtures("is_main")
def test_objects_have_the_programs_own_classes(sent: bytes) -> None:
    point, color = unpickling.load(sent)
    assert isinstance(point, Point) and color is Color.RED
    assert (point.x, point.unit, point.text()) == (1, "km", "own")


@pytest.mark.parametrize("by_name", [False, True])
def test_loading_leaves_a_class_inside_a_function_as_it_is(by_name: bool) -> None:
    made = []

    class Order:
        price = 1

        def __init__(self) -> None:
            made.append(self.price)

    pickled = pickling.dumps(Order(), 4, by_name=by_name)
    Order.price = 2
    assert type(unpickling.load(pickled)) is Order
    assert (Order().price, made) == (2, [1, 2])


def test_a_copy_of_a_class_with_slots_makes_objects_that_the_original_loads() -> None:
    @dataclasses.dataclass(slots=True)
    class Size:
        width: int

    @dataclasses.dataclass(slots=True)
    class Box(Size):
        height: int = 2

    echo = "import cloudpickle, sys; cloudpickle.dump(cloudpickle.load(sys.stdin.buffer), sys.stdout.buffer)"
    sent = pickling.dumps(Box(1), 4)
    returned = subprocess.check_output([sys.executable, "-c", echo], input=sent, timeout=60)
    assert unpickling.load(returned) == Box(1, 2)


def _loaded(sent: bytes) -> Any:
    point, color = unpickling.load(sent)
    return point.x, point.text(), color.name


def test_a_class_that_the_program_does_not_have_is_made(sent: bytes) -> None:
    assert _loaded(sent) == (1, "sent", "RED")


@pytest.mark.usefixtures("is_main")
def test_an_executor_uses_the_sent_code_without_the_programs_module(
    sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unpickling, "program_modules", frozenset())
    assert _loaded(sent) == (1, "sent", "RED")
    monkeypatch.setattr(unpickling, "program_modules", frozenset({"__main__"}))
    assert _loaded(sent) == (1, "own", "RED")


@pytest.mark.parametrize("name", ["__module__", "__doc__"])
def test_an_executor_loads_a_subclass_whose_pickle_omits_a_permanent_attribute(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Base:
        """Text."""

    class Derived(Base):
        """Text."""

    inherited = getattr(Base, name)
    setattr(Derived, name, inherited.encode().decode())
    with_attribute = pickling.dumps(Derived(), 5, by_name=True)
    setattr(Derived, name, inherited)
    without = pickling.dumps(Derived(), 5, by_name=True)
    monkeypatch.setattr(unpickling, "program_modules", frozenset())
    assert [type(unpickling.load(each)) for each in (with_attribute, without)] == [Derived, Derived]


def test_the_unpickler_keeps_nothing_alive() -> None:
    with unpickling.loading(unpickling.Version()):
        function = weakref.ref(unpickling.load(cloudpickle.dumps(lambda: 1)))
    gc.collect()
    assert function() is None
