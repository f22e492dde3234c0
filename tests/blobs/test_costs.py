"""The cost of one large value does not depend on the number of others. It is counted in listed files."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from ray_sched.blobs import machine_cache, shared_files, shared_memory
from ray_sched.blobs.machine_cache import MachineCache

PARTS = [memoryview(bytes(1000))]
FILE_BYTES = shared_files.size_of(PARTS)
write = partial(shared_files.write_parts, parts=PARTS)


@pytest.fixture(autouse=True)
def listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[int]]:
    """The number of files in each listing. The test has shared memory of its own."""

    def counting(path: str) -> Iterator[os.DirEntry[str]]:
        entries = [*scandir(path)]
        counts.append(len(entries))
        return iter(entries)

    for module in (shared_files, shared_memory, machine_cache):
        monkeypatch.setattr(module, "shared_folder", lambda: tmp_path)
    shared_files.folder.cache_clear()
    shared_files.new_name()
    counts: list[int] = []
    scandir = os.scandir
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", counting)
        yield counts
    shared_files.folder.cache_clear()


def test_a_file_is_written_and_removed_without_listing_the_others(listed: list[int]) -> None:
    for _ in range(2):  # the second round finds spare files
        names = [shared_files.write_new(PARTS) for _ in range(5 * shared_files.MAX_SPARE)]
        for name in names:
            shared_files.remove(name)
    assert max(listed) == shared_files.MAX_SPARE + 1


def test_small_spare_files_give_way_to_a_large_one() -> None:
    names = [shared_files.write_new(PARTS) for _ in range(shared_files.MAX_SPARE)]
    names.append(large := shared_files.write_new(PARTS * 100))
    for name in names:
        shared_files.remove(name)
    assert large in shared_files.spares_for(100_000)[0]


@pytest.mark.parametrize("capacity", [50, 500])
@pytest.mark.parametrize(
    "add",
    [
        lambda cache, name: cache.add(name, write),
        lambda cache, name: cache.constant(name, write),
        lambda cache, name: cache.constant(name, write, lambda: "hash"),
    ],
    ids=["value", "constant", "argument"],
)
def test_executors_share_a_cache_without_listing_it_for_each_file(
    listed: list[int], add: Callable[[MachineCache, str], object], capacity: int
) -> None:
    caches = [MachineCache("here", capacity * FILE_BYTES) for _ in range(3)]
    for number in range(2 * capacity):
        add(caches[number % 3], f"{number}-")
    assert sum(listed) / (2 * capacity) < 2 * machine_cache.EVICTED_SHARE
    kept = sorted(int(name.rpartition("/")[2].partition("-")[0]) for name in caches[0].names())
    assert 0.9 * capacity <= len(kept) <= capacity
    assert kept == [*range(2 * capacity - len(kept), 2 * capacity)]


def test_a_copy_of_an_argument_is_found_by_its_hash_and_an_unused_one_is_overwritten() -> None:
    def unreachable() -> str:
        raise ConnectionError

    cache = MachineCache("here", 1 << 20)
    with pytest.raises(ConnectionError):
        cache.constant("sample", partial(shared_files.write_parts, parts=[memoryview(b"other")]), unreachable)
    assert cache.constant("sample", write, lambda: "hash").parts == PARTS
    path = cache.constant("sample", lambda file: pytest.fail("it is fetched again"), lambda: "hash").path
    inode = os.stat(path).st_ino
    assert os.stat(cache.constant("next", write, lambda: "hash", ["sample"]).path).st_ino == inode
    assert not os.path.exists(path)
