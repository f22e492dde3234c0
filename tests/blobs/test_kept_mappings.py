"""An executor's mappings of large files, which go from one reader to the next."""

from __future__ import annotations

import mmap
import os
import random
import tempfile
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs import kept_mappings as module
from ray_sched.blobs import shared_files
from ray_sched.blobs.kept_mappings import MAX_COUNT, MIN_BYTES, kept_mappings
from ray_sched.serialization.arrays import mapping_of
from tests.blobs.files import read_file, write_file

ITEMS = MIN_BYTES // 8


@pytest.fixture(autouse=True)
def as_executor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Keep mappings, in a folder without the spare files of other tests."""
    monkeypatch.setattr(kept_mappings, "is_on", True)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder:
        monkeypatch.setattr(shared_files, "shared_folder", lambda: Path(folder))
        shared_files.folder.cache_clear()
        yield
    shared_files.folder.cache_clear()
    kept_mappings.clear()


def read_all(name: str) -> weakref.ref[Any]:
    """Read a whole array, and return a reference to its mapping."""
    array = read_file(name)
    assert array.max() >= 0
    return weakref.ref(mapping_of(array))


def test_the_next_reader_gets_the_mapping_without_the_changes() -> None:
    name = write_file(np.zeros(ITEMS))
    mapping = read_all(name)
    for place in 0, ITEMS // 4, -1:
        array = read_file(name)
        assert mapping_of(array) is mapping() and not array.any()
        array[place] = 1
        del array
    assert not read_file(name).any()
    shared_files.remove(name)


@pytest.mark.parametrize(
    "view_of", [lambda array: array[5:], memoryview, lambda array: np.ndarray(ITEMS, "f8", memoryview(array))]
)
def test_any_view_keeps_its_mapping_and_its_file(view_of: Any) -> None:
    name = write_file(np.zeros(ITEMS))
    read_all(name)
    view = view_of(read_file(name))
    other = read_file(name)
    other[:] = 1
    del other
    shared_files.remove(name)
    shared_files.remove(write_file(np.ones(ITEMS)))
    assert not np.any(view)


def test_the_mapping_of_a_former_spare_file_is_kept_although_half_of_it_is_unused() -> None:
    shared_files.remove(write_file(np.ones(4 * ITEMS)))
    name = write_file(np.zeros(2 * ITEMS))
    assert shared_files.size(name) > 4 * MIN_BYTES and read_all(name)() is not None
    shared_files.remove(name)


def test_an_unused_mapping_does_not_lock_its_file() -> None:
    name = write_file(np.zeros(ITEMS))
    path = shared_files.content_of(name).path
    mapping = read_all(name)
    assert mapping() is not None and not shared_files.is_read(path)
    array = read_file(name)
    assert shared_files.is_read(path) and not array.any()
    shared_files.remove(name)


def test_few_mappings_are_kept_and_only_until_they_are_cleared(monkeypatch: pytest.MonkeyPatch) -> None:
    names = [write_file(np.zeros(ITEMS)) for _ in range(MAX_COUNT + 1)]
    mappings = [*map(read_all, names)]
    assert [each() is not None for each in mappings] == [False] + [True] * MAX_COUNT
    monkeypatch.setattr(module, "MAX_BYTES", shared_files.size(names[-1]))
    read_all(names[-1])
    assert [each() is not None for each in mappings] == [False] * MAX_COUNT + [True]
    kept_mappings.clear()
    assert mappings[-1]() is None
    for name in names:
        shared_files.remove(name)


@pytest.mark.parametrize("entries", [b"", bytes(8)], ids=["empty", "zeros"])
def test_nothing_is_kept_if_the_system_does_not_describe_its_pages(
    entries: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    name = write_file(np.zeros(ITEMS))
    monkeypatch.setattr(os, "pread", lambda *_: entries)
    assert read_all(name)() is None
    shared_files.remove(name)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.slow
def test_readers_see_what_private_copies_would_show(seed: int) -> None:
    """Files of several sizes are written again as spare files, while readers keep and change their arrays."""
    draw = random.Random(seed)
    files: dict[str, Any] = {}
    held: list[tuple[Any, Any]] = []
    for step in range(150):
        if len(files) < 2:
            content = np.arange(draw.choice([ITEMS, ITEMS + mmap.PAGESIZE, 5 * ITEMS])) + step
            files[write_file(content)] = content
        name = draw.choice([*files])
        held.append((read_file(name), files[name].copy()))
        assert all(np.array_equal(*pair) for pair in held)
        start = draw.randrange(len(files[name]))
        changed = slice(start, start + draw.choice([0, 1, ITEMS]))
        held[-1][0][changed] = held[-1][1][changed] = -1
        held = [pair for pair in held if draw.random() < 0.3]
        if draw.random() < 0.2:
            shared_files.remove(name)
            del files[name]
    for name in files:
        shared_files.remove(name)
