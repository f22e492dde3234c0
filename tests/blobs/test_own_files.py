"""Arguments that have parts in common."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from ray_sched.blobs import own_files, shared_files
from ray_sched.blobs.own_files import Sharing, WrittenValue
from ray_sched.runtime.placeholders import using
from ray_sched.serialization import arrays
from ray_sched.serialization.values import from_value

SIZE = 200_000


def write(obj: Any, *, for_store: bool = False) -> WrittenValue:
    with using(arrays.in_arguments, True):
        written = own_files.write(obj, Sharing(reuses=True, for_store=for_store), by_name=False)
    assert written is not None
    return written


def copies(calls: list[WrittenValue]) -> int:
    """Return how many arrays of `SIZE` fit into all files."""
    return sum(file.size for file in {file for each in calls for file in each.files}) // (8 * SIZE)


def new(factor: int = 1) -> np.ndarray:
    return np.random.default_rng().random(factor * SIZE)


def test_small_objects_need_no_file() -> None:
    assert own_files.write({"a": np.ones(10), "b": b"x" * 1000}, Sharing(), by_name=False) is None


@pytest.mark.parametrize("for_store", [False, True])
def test_a_small_pickle_is_kept_only_if_it_has_all_values(for_store: bool) -> None:
    small, with_buffer = {"a": np.ones(10), "b": bytearray(10)}, [np.ones(10_000)]
    with using(own_files.keeps_small_pickles, True):
        kept = write(small, for_store=for_store)
        assert own_files.write(with_buffer, Sharing(for_store=True), by_name=False) is None
    assert not kept.files and not kept.value.shared
    loaded = from_value(kept.value)
    np.testing.assert_equal(loaded, small)
    assert loaded["a"].flags.writeable


def test_an_argument_that_is_sent_once_is_one_file_and_is_not_compared(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(own_files._Candidate, "equals", None)
    calls = [write([new(), new()]) for _ in range(3)]
    assert all(len(each.files) == 1 and not each.value.parts for each in calls)


@pytest.mark.parametrize("for_store", [False, True])
@pytest.mark.parametrize("view", [np.asarray, lambda a: a.reshape(2, -1).T, lambda a: a.repeat(2)[::2]])
def test_an_array_is_stored_once_at_any_depth(view: Any, for_store: bool) -> None:
    array = view(new())
    given = [array, array.copy("K"), {"data": [array], "number": 1}, (2, array)]
    calls = [write(each, for_store=for_store) for each in given]
    assert copies(calls) == 1 and [each.new_bytes for each in calls[1:]] == [0, 0, 0]
    np.testing.assert_equal([from_value(each.value) for each in calls], given)


@pytest.mark.parametrize("value", [os.urandom(8 * SIZE), "é" * 4 * SIZE, [0.5] * SIZE], ids=type)
def test_other_arguments_are_stored_once_if_they_are_equal(value: Any) -> None:
    calls = [write(value) for _ in range(3)]
    assert copies(calls) == 1 and all(from_value(each.value) == value for each in calls)


@seed(77)
@settings(max_examples=20, deadline=None, database=None)
@given(st.lists(st.tuples(st.sampled_from([0, 1, 20_001, SIZE - 1]), st.integers(0, 2)), max_size=10))
def test_each_call_has_the_array_as_it_was(changes: list[tuple[int, int]]) -> None:
    array, calls = np.zeros(SIZE), []
    for place, value in changes:
        array[place] = value
        calls.append((write(array), array.copy()))
    assert all(np.array_equal(from_value(written.value), before) for written, before in calls)


def test_many_comparisons_of_one_array_give_one_hint(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    array = new()
    monkeypatch.setattr(own_files, "HINT_BYTES", 3 * array.nbytes)
    own_files._suggest_sharing.cache_clear()
    calls = [write(array) for _ in range(3)]
    assert not caplog.messages
    calls += [write(array) for _ in range(3)]
    assert ["client.share" in message for message in caplog.messages] == [True]


def test_a_reader_changes_only_its_own_array() -> None:
    array = new()
    first, both = write(array), write([array, array.copy()])
    one, other = from_value(both.value)
    one[:] = 0
    assert copies([first, both]) == 1
    assert all(np.array_equal(each, array) for each in (other, from_value(first.value)))


def test_a_file_lives_as_long_as_a_call_names_it() -> None:
    array = new()
    first, second = write(array), write(array)
    name = first.value.shared
    del first
    assert np.array_equal(from_value(second.value), array)
    del second
    with pytest.raises(FileNotFoundError):
        shared_files.content_of(name)


def test_a_small_part_does_not_keep_a_large_file() -> None:
    array = new()
    first = write([array, new(5)])
    later = [write([array, number]) for number in range(3)]
    assert copies(later) == 1 and first.files[0] not in later[0].files


def test_a_removed_file_is_written_again() -> None:
    array = new()
    calls = [write(array), write(array)]
    shared_files.remove(calls[0].value.shared)
    assert np.array_equal(from_value(write(array).value), array)


def test_a_read_only_memmap_is_its_file_and_outlives_it(tmp_path: Path) -> None:
    np.save(path := tmp_path / "a.npy", array := new())
    written = write({"rows": np.load(path, mmap_mode="r")[1000:]})
    [file] = written.files
    rows = from_value(written.value)["rows"]
    assert not written.new_bytes and arrays.mapping_of(rows).file.path == str(path)
    rows[:] = 0
    assert np.array_equal(np.load(path), array)
    path.unlink()
    assert np.array_equal(from_value(written.value)["rows"], array[1000:])
    whole = file.content().whole
    assert whole[0:100] + whole[100 : len(whole) + 5] == shared_files.joined(file.parts)
