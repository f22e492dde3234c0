"""Large objects in shared memory."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs import shared_files
from ray_sched.blobs.shared_files import LARGE_BYTES
from tests.blobs.files import read_file, write_file


@pytest.mark.parametrize(
    "obj",
    [
        b"x" * LARGE_BYTES,
        np.arange(100_000),
        {"a": np.ones((300, 300), order="F"), "b": [np.zeros(50_000), "text", np.ones(3)]},
    ],
)
def test_a_large_object_comes_back(obj: Any) -> None:
    file = write_file(obj)
    assert file
    np.testing.assert_equal(read_file(file), obj)
    shared_files.remove(file)


def test_arrays_are_private_and_outlive_their_file() -> None:
    file = write_file(np.zeros(100_000))
    assert file
    one, other = read_file(file), read_file(file)
    one[0] = 1
    shared_files.remove(file)
    assert (one[0], other[0], other[-1]) == (1, 0, 0)
    with pytest.raises(FileNotFoundError):
        read_file(file)


def test_used_files_are_written_again_but_not_while_somebody_reads_them() -> None:
    folder = shared_files.folder()
    assert folder is not None
    shared_files.free_spare()  # those of earlier tests may fit, too
    for _ in range(3):  # the second time the file is mapped, and the third time it is mapped already
        name = write_file(np.full(1_000_000, 1.0))
        number = (folder / name).stat().st_ino
        shared_files.remove(name)
    name = write_file(np.full(1_000_000, 2.0))
    assert (folder / name).stat().st_ino == number
    array = read_file(name)
    shared_files.remove(name)
    other = write_file([np.full(1_000_000, 3.0), np.ones(10_000)])
    assert (folder / other).stat().st_ino != number
    assert np.all(array == 2.0)
    large, small = read_file(other)
    assert np.all(large == 3.0) and np.all(small == 1.0)
    del large, small
    shared_files.remove(other)


def test_old_spare_files_are_removed_when_nobody_reads_them(monkeypatch: pytest.MonkeyPatch) -> None:
    name = write_file(np.ones(1_000_000))
    array = read_file(name)
    shared_files.remove(name)
    folder = shared_files.folder()
    assert folder is not None
    monkeypatch.setattr(shared_files, "SPARE_S", 0.0)
    shared_files.remove_spare()
    assert np.all(array == 1.0)
    assert [*folder.parent.glob(f"*/{name}*")]
    del array
    shared_files.remove_spare()
    assert not [*folder.parent.glob(f"*/{name}*")]


def test_no_other_files_can_be_read() -> None:
    file = write_file(np.zeros(100_000))
    assert file
    with pytest.raises(FileNotFoundError):
        read_file("../values/" + file)
    shared_files.remove(file)


def test_the_folder_is_made_again_if_somebody_removed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shared_files, "shared_folder", lambda: tmp_path)
    shared_files.folder.cache_clear()
    try:
        assert write_file(np.zeros(100_000))
        shutil.rmtree(tmp_path / "values")
        assert write_file(np.zeros(100_000))
    finally:
        shared_files.folder.cache_clear()


def test_the_file_of_a_variable_is_found_by_its_bytes() -> None:
    with shared_files.new_file() as (file, name):
        shared_files.write_parts(file, [memoryview(b""), memoryview(b"content")])
    content = shared_files.content_of(name)
    path, part = content.path, content.parts[-1]
    shared_files.remove(name)
    assert part == b"content"
    file, *others = map(shared_files.only_part_of, (part, part[1:], memoryview(b"")))
    assert file and (file.path, others) == (path, [None, None])


def test_a_linked_file_is_not_written_again() -> None:
    file, link = write_file(b"a" * LARGE_BYTES), shared_files.new_name()
    shared_files.link(file, f"{shared_files.folder()}/{link}")
    shared_files.remove(file)
    shared_files.remove(write_file(b"b" * LARGE_BYTES))
    shared_files.free_spare()
    assert read_file(link) == b"a" * LARGE_BYTES
    shared_files.remove(link)
