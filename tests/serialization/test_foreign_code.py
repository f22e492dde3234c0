"""Loads pickles whose bytecode looks like that of another Python.

`tests/released/test_stores.py` has real ones.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

import pytest

from ray_sched.client.functions import plain
from ray_sched.errors import OtherPythonError
from ray_sched.serialization import own_modules, pickling, unpickling
from ray_sched.serialization.pickler import REDUCERS
from ray_sched.serialization.values import dumps, loads
from ray_sched.wire.versions import PYTHON

OTHER, RESUME = ("3.14", b"\x80\0") if PYTHON == "3.13" else ("3.13", b"\x95\0")
BOTH = f"bytecode of Python {OTHER}, which Python {PYTHON} cannot run: .* go back to Python {OTHER}"
SOURCE = (Path(__file__).with_name("scripts") / "foreign_prices.py").read_text()
SCRIPT = """
class Point:
    x = 4

    def shifted(self):
        return self.x + 1

def shift(point):
    return Point.shifted(point)
"""
Store = Callable[[Any], bytes]


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Store:
    """Returns a stored value, as a program with another Python has written it. Its bytecode would crash."""

    def reduce_code(code: CodeType) -> Any:
        make, arguments = pickling._reduce_code(code)
        return make, (*arguments[:6], RESUME + b"\xff\xff", *arguments[7:])

    def stored(obj: Any) -> bytes:
        with monkeypatch.context() as patch:
            patch.setitem(REDUCERS, CodeType, reduce_code)
            raw = dumps(obj)
        pickling.sent_classes.clear()
        return raw

    return stored


@pytest.fixture
def prices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    (tmp_path / "foreign_prices.py").write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    own_modules.add(module := importlib.import_module("foreign_prices"))
    yield module
    own_modules.forget([module.__name__])
    sys.modules.pop(module.__name__, None)


def script() -> dict[str, Any]:
    exec(SCRIPT, variables := {"__name__": "__main__"})
    return variables


def test_the_code_of_a_module_loads_from_its_source(store: Store, prices: Any) -> None:
    prices.RATE = 3
    stored = store([prices.Price(5), prices.taxed, prices.scaled_by(7)])
    del sys.modules[prices.__name__]
    price, taxed, scale = loads(stored)
    assert price == sys.modules[prices.__name__].Price(5)
    assert (taxed(price), scale(6)) == (30, 42)


def test_the_wrappers_of_this_package_load_from_their_source(store: Store, prices: Any) -> None:
    length, slowly = loads(store([plain(len), plain(prices.slowly)]))
    assert length(None, "tea") == 3
    assert slowly.is_async and asyncio.run(slowly.function(1)) == 1


@pytest.mark.parametrize(
    "edit",
    [
        ("lambda x: factor * x", "lambda x, y: factor * x"),
        ("def scaled_by", "\ndef scaled_by"),
        (SOURCE, "1 / 0"),
    ],
    ids=["other parameters", "a lambda on another line", "the import fails"],
)
def test_code_that_the_source_no_longer_has_is_refused(
    store: Store, prices: Any, edit: tuple[str, str]
) -> None:
    stored = store(prices.scaled_by(7))
    Path(prices.__file__).write_text(SOURCE.replace(*edit))
    del sys.modules[prices.__name__]
    with pytest.raises(OtherPythonError, match=BOTH):
        loads(stored)


def test_two_lambdas_on_one_line_are_not_guessed(store: Store, prices: Any) -> None:
    with pytest.raises(OtherPythonError, match=BOTH):
        loads(store(prices.DOWN))


def test_the_code_of_a_script_is_refused_wherever_it_is(store: Store) -> None:
    own = script()
    shift = own["shift"]
    for obj in (
        own["Point"](),
        {"key": [shift]},
        plain(shift),
        contextlib.contextmanager(shift),
        shift.__code__,
    ):
        with pytest.raises(OtherPythonError, match=BOTH):
            loads(store(obj))


def test_an_argument_gets_the_class_of_the_function_that_was_registered_again(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = script(), script()
    monkeypatch.setattr(sys.modules["__main__"], "Point", old["Point"], raising=False)
    stored = store(old["Point"]())
    monkeypatch.delattr(sys.modules["__main__"], "Point")
    version = unpickling.Version(named={"Point": new["Point"]})
    monkeypatch.setattr(unpickling, "running", lambda: version)
    monkeypatch.setattr(unpickling, "on_copy", lambda *_: None)
    assert type(loads(stored)) is new["Point"]


def test_a_program_gets_the_data_but_not_the_code_of_executors_with_another_python(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = script()
    stored = store([own["Point"](), own["shift"]])
    monkeypatch.setattr(pickling, "executors_python", OTHER)
    point, shift = loads(stored)
    assert point.x == 4
    for call in point.shifted, shift:
        with pytest.raises(OtherPythonError, match=f"has Python {PYTHON} and the executors have {OTHER}"):
            call()
