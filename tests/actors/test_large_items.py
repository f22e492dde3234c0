"""Large items of streams take the route of large results."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs.reader import Reader
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.errors import ResultLostError
from ray_sched.executor.run import invocation
from tests.actors.moved_bytes import OVERHEAD, SIZE, Machine, moved_by, needs_linux
from tests.actors.neighbours import HOST
from tests.waiting import WAIT_S, eventually

pytestmark = needs_linux
SIZES = [SIZE, 800, 1_000_000, 1_000_000, 100_000, SIZE, 1_000_000]


def arrays(sizes: list[int], gate: Path | None = None) -> Iterator[Any]:
    for number, size in enumerate(sizes):
        yield np.full(size // 8, number)
    while gate is not None and not gate.exists():
        time.sleep(0.01)
    if gate is not None:
        raise KeyError("the end")


def described(items: Any) -> list[tuple[int, ...]]:
    return [(each.nbytes, *np.unique(each)) for each in items if each.flags.writeable]


def expected(sizes: list[int]) -> list[tuple[int, ...]]:
    return [(size, number) for number, size in enumerate(sizes)]


def cut_off(monkeypatch: pytest.MonkeyPatch, *, from_server: bool) -> None:
    monkeypatch.setattr(Reader, "_here", lambda *_: None)
    monkeypatch.setattr(Reader, "_is_avoided", lambda *_: from_server)


@pytest.mark.parametrize("copies", [0, 1], ids=["one machine", "another machine"])
def test_items_bypass_the_ingress(machine: Machine, copies: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(invocation, "MAX_RESULT_BYTES", OVERHEAD)  # the limit of a message
    if copies:
        cut_off(monkeypatch, from_server=False)
    items = []
    moved = moved_by(lambda: items.extend(machine.client.function(arrays).stream([SIZE] * 4)))
    assert described(items) == expected([SIZE] * 4), "later items reuse no file that is still read"
    assert 0 <= moved.in_all - 4 * copies * SIZE < OVERHEAD
    eventually(lambda: not (machine.blobs() or machine.ingress.owner.table.calls), "the stream is freed")


@pytest.mark.parametrize("way", ["here", "fetched", "unreachable", "no space"])
@pytest.mark.slow
def test_each_item_comes_once_and_in_order(
    machine: Machine, way: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read() -> list[Any]:
        return [item async for item in function.stream(SIZES)]

    function = machine.client.function(arrays)
    if way == "no space":
        monkeypatch.setattr(ResultFolder, "add", lambda *_: os.stat("/no/space"))
    elif way != "here":
        cut_off(monkeypatch, from_server=way == "unreachable")
    assert described(function.stream(SIZES)) == described(asyncio.run(read())) == expected(SIZES)


def test_unread_items_outlive_their_generator(machine: Machine, tmp_path: Path) -> None:
    stream = machine.client.function(arrays).stream([1_000_000] * 3, tmp_path)
    assert isinstance(stream._items.future.exception(WAIT_S), KeyError)
    assert described([next(stream) for _ in range(3)]) == expected([1_000_000] * 3)
    with pytest.raises(KeyError, match="the end"):
        next(stream)


def test_an_unreachable_item_does_not_wait_for_the_next_one(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cut_off(monkeypatch, from_server=True)
    with machine.client.function(arrays).stream([1_000_000], tmp_path / "gate") as stream:
        assert described([next(stream)]) == expected([1_000_000])
        (tmp_path / "gate").touch()


def test_a_lost_item_is_an_error(machine: Machine) -> None:
    stream = machine.client.function(arrays).stream([800, 1_000_000, 800])
    stream._items.future.exception(WAIT_S)
    with closing(ResultFolder.of(HOST)) as folder:
        folder.remove(*folder.names())
    assert described([next(stream)]) == expected([800])
    with pytest.raises(ResultLostError, match="item 1 of"):
        next(stream)


@pytest.mark.parametrize("has_ended", [False, True])
def test_a_closed_stream_frees_its_unread_items(machine: Machine, has_ended: bool) -> None:
    with machine.client.function(arrays).stream([1_000_000] * (3 if has_ended else 1000)) as stream:
        eventually(lambda: len(machine.blobs()) >= 3, "items are unread")
        assert not has_ended or stream._items.future.exception(WAIT_S) is None
    eventually(lambda: not (machine.blobs() or machine.ingress.owner.table.calls), "the stream is freed")
