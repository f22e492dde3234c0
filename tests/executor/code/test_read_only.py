"""Calls share a large container only if their code cannot change it."""

from __future__ import annotations

import functools
import operator
from collections.abc import Callable
from types import MethodType
from typing import Any

import pytest

from ray_sched.executor.code import fresh_functions
from ray_sched.executor.code.fresh_functions import fresh
from ray_sched.serialization import own_modules

ITEMS = 10_000
"""Enough for each container's pickle to exceed `fresh_functions.MAX_BYTES`."""


@pytest.fixture(autouse=True)
def _own_module() -> None:
    own_modules.find()


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The functions whose objects were pickled to see whether they have changed."""
    pickled: list[Any] = []
    snapshot = fresh_functions._snapshot
    monkeypatch.setattr(fresh_functions, "_snapshot", lambda each: pickled.append(each) or snapshot(each))
    return pickled


class Model:
    def __init__(self) -> None:
        self.table: Any = {number: (number, "text") for number in range(ITEMS)}
        self.words = [*map(str, range(ITEMS))]
        self.seen: list[int] = []

    def __call__(self, key: int) -> Any:
        return self.look_up(key) + (self.words[key],)  # noqa: RUF005

    def look_up(self, key: int) -> Any:
        return self.table[key] if self.words.count("1") else None

    def aliased(self, key: int) -> Any:
        table = self.table
        return table.get(key), len(self.words)

    def remembers(self, key: int) -> Any:
        self.seen.append(key)
        return [self.table[each + 1] for each in self.seen if each in self.table], [*iter(self.seen)]

    def iterates(self, key: int) -> Any:
        for word in self.words:
            return word, sum(self.table.get(each)[0] for each in range(key))

    @property
    def exposed(self) -> Any:
        return self.table

    def give(self) -> Any:
        return self.table

    def assigns(self) -> None:
        self.table[0] = 1

    def adds(self) -> None:
        self.table[0] += (1,)

    def deletes(self) -> None:
        del self.table[0]

    def merges(self) -> None:
        table = self.table
        table |= {0: 1}

    def inner(self) -> None:
        (lambda: self.table.clear())()  # noqa: PLW0108


class Child(Model):
    def assigns(self) -> None:
        super().assigns()


def closure(model: Model) -> Callable[[int], Any]:
    return lambda key: model.look_up(key)  # noqa: PLW0108


@pytest.mark.parametrize(
    "function",
    [
        Model(),
        Model().look_up,
        Model().aliased,
        Model().remembers,
        Model().iterates,
        functools.partial(Model.look_up, Model()),
        closure(Model()),
    ],
)
def test_containers_that_are_only_read_are_neither_copied_nor_checked(
    function: Any, checks: list[Any]
) -> None:
    each = fresh(function)
    results = [each(3), each(3)]
    assert results == [function(3)] * 2 and not checks


@pytest.mark.parametrize(
    "change",
    [
        *(Model.assigns, Model.adds, Model.deletes, Model.merges, Model.inner, Child.assigns),
        lambda self: self.table.pop(0),
        lambda self: operator.delitem(self.table, 0),
        lambda self: self.exposed.clear(),
        lambda self: self.give().clear(),
        lambda self: Model.assigns(self),  # noqa: PLW0108
        lambda self: vars(self)["table"].clear(),
        lambda self: self.__dict__["table"].clear(),
        lambda self: locals()["self"].table.clear(),
        lambda self: (table := self.table)[0] and table.clear(),
        lambda self: [self.table][0].clear(),
        lambda self: self.table.get.__self__.clear(),
        lambda self: self.look_up.__self__.table.clear(),
        lambda self: self.seen[0].clear(),
    ],
)
@pytest.mark.slow
def test_a_call_does_not_see_what_another_has_changed(change: Any, checks: list[Any]) -> None:
    class Changing(Child):
        def run(self) -> Any:
            before = self.table.get(0)
            self.change()
            return before

    Changing.change = change  # type: ignore[attr-defined]
    model = Changing()
    model.seen = [model.table] if "seen" in change.__code__.co_names else []
    each = fresh(model.run)
    assert [each(), each()] == [(0, "text")] * 2 and checks


def test_mutable_items_are_not_shared() -> None:
    def append(self: Model) -> int:
        self.table[0].append(1)
        return len(self.table[0])

    model = Model()
    model.table[0] = []
    each = fresh(MethodType(append, model))
    assert [each(), each()] == [1, 1]


def test_slow_checks_get_one_hint(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(fresh_functions, "HINT_AFTER_S", 1e-9)
    each = fresh(Model().assigns)
    each(), each()
    assert capsys.readouterr().err.count("Model.assigns references large objects") == 1
