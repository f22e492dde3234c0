"""The next process restores the state from the journal, or gets no record at all."""

from __future__ import annotations

import errno
import os
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ray_sched.journal import journal_file, record_file
from ray_sched.journal.journal_file import Journal

SIZE = 300


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for module in (journal_file, record_file):
        monkeypatch.setattr(module, "SMALL_BYTES", SIZE)
    return tmp_path / "journal"


class State(dict[int, bytes]):
    def __init__(self, path: Path) -> None:
        self.journal = Journal(path)
        self.journal.snapshot = self.items

    def change(self, key: int, value: bytes) -> None:
        self[key] = value
        self.journal.append((key, value))


def after_a_kill(path: Path) -> dict[int, bytes]:
    journal = Journal(Path(shutil.copy(path, path.with_name("copy"))))
    records = dict(journal.records())
    journal.close(keep=False)
    return records


def no_space(*arguments: Any) -> None:
    raise OSError(errno.ENOSPC, "No space left on device")


@settings(deadline=None, max_examples=25, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.tuples(st.integers(0, 3), st.integers(0, 2 * SIZE)), max_size=30))
def test_the_file_always_has_the_state_and_stays_small(path: Path, changes: list[tuple[int, int]]) -> None:
    state = State(path)
    for key, size in changes:
        state.change(key, bytes(size))
        assert after_a_kill(path) == state
        assert state.journal.size == path.stat().st_size < 2 * 4 * (2 * SIZE + 30)
    state.journal.close(keep=False)


def test_the_next_process_appends_to_the_records(path: Path) -> None:
    State(path).change(1, b"first")
    State(path).change(2, b"second")
    assert after_a_kill(path) == {1: b"first", 2: b"second"}


def test_a_full_disk_leaves_no_outdated_state(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    state = State(path)
    state.change(1, b"outdated")
    with monkeypatch.context() as full:
        full.setattr(os, "posix_fallocate", no_space)
        with pytest.raises(OSError, match="No space"):
            state.change(1, bytes(SIZE))
        state.change(2, b"it would fit")
        with pytest.raises(OSError, match="No space"):
            state.journal.rewrite()
    assert not state.journal.is_complete
    assert after_a_kill(path) == {}
    assert [*path.parent.iterdir()] == [path]
    state.journal.rewrite()
    state.change(3, b"later")
    assert state.journal.is_complete
    assert after_a_kill(path) == state


def test_a_kill_during_a_rewrite_leaves_the_earlier_records(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = State(path)
    state.change(1, b"before")
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(Path, "replace", lambda *paths: sys.exit())
        state.change(2, bytes(SIZE))
    assert after_a_kill(path) == {1: b"before"}
    following = State(path)
    following.change(3, bytes(SIZE))
    assert after_a_kill(path) == following


@pytest.mark.parametrize("keep", [True, False])
def test_a_closed_journal_takes_no_records(path: Path, keep: bool) -> None:
    state = State(path)
    state.change(1, b"before")
    for _ in range(2):
        state.journal.close(keep=keep)
        state.change(2, bytes(SIZE))
    assert path.exists() == keep
    assert not keep or after_a_kill(path) == {1: b"before"}


def test_a_journal_grows_while_its_snapshot_is_written_in_parts(path: Path) -> None:
    state = State(path)
    journal = state.journal
    journal.may_grow = lambda: True
    journal.begin_next()
    for key in range(5):
        state.change(key, b"old")
        state.change(key, bytes(SIZE))
        journal.add_to_next((key, state[key]))
        assert after_a_kill(path) == state and journal.has_next
    journal.rewrite(from_next=True)
    assert [*journal.records()] == [*state.items()]
    state.change(0, b"later")
    assert after_a_kill(path) == state and [*path.parent.iterdir()] == [path]
    journal.close(keep=False)


def test_a_journal_that_cannot_grow_takes_a_whole_snapshot(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = State(path)
    state.journal.may_grow = lambda: True
    state.journal.begin_next()
    monkeypatch.setattr(record_file.RecordFile, "append_growing", no_space)
    state.change(1, bytes(SIZE))
    assert after_a_kill(path) == state and not state.journal.has_next
    state.journal.close(keep=False)
