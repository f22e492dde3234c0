"""What a process has written to its files is there for the next one, also if it was killed."""

from __future__ import annotations

import shutil
import stat
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from ray_sched.core.calls.destination import Destination
from ray_sched.core.calls.programs import Program
from ray_sched.journal import record_file
from ray_sched.journal.record_file import PendingRecords


def to(key: str) -> Destination:
    return Destination(key, "", key, False, "base", False)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "calls"


def after_a_kill(path: Path) -> dict[int, Destination]:
    """Return what the next process would read now."""
    copy = shutil.copy(path, path.with_name("copy"))
    return PendingRecords(copy, Destination).all()


def test_the_file_grows_and_keeps_the_open_records(path: Path) -> None:
    file, expected = PendingRecords(path, Destination), {}
    for first in range(0, 3000, 100):  # more than the file has space for
        added = {number: to(f"{number:0500d}") for number in range(first, first + 100)}
        for number, record in added.items():
            file.add(number, record)
        file.remove(*range(first, first + 100, 2), 10**6)
        expected |= {number: record for number, record in added.items() if number % 2}
    assert after_a_kill(path) == expected


def test_only_open_calls_are_left_to_the_next_process(path: Path) -> None:
    file = PendingRecords(path, Destination)
    assert not file.was_there
    for number, key in enumerate(("a", 'b\n"é', "c")):
        file.add(number, to(key))
    for number in (0, 0, 2, 7):
        file.remove(number)
    again = PendingRecords(path, Destination)
    assert again.was_there
    assert again.all() == {1: to('b\n"é')}


@settings(deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(st.lists(st.integers(0, 5), max_size=60), st.integers(50, 500))
def test_the_file_always_has_the_open_calls_and_stays_small(
    path: Path, monkeypatch: pytest.MonkeyPatch, steps: list[int], small_bytes: int
) -> None:
    monkeypatch.setattr(record_file, "SMALL_BYTES", small_bytes)
    path.unlink(missing_ok=True)
    file = PendingRecords(path, Destination)
    calls: dict[int, Destination] = {}
    for number, step in enumerate(steps):
        if step < 3 or not calls:
            calls[number] = to("key" * step)
            file.add(number, calls[number])
        else:
            oldest = min(calls)
            del calls[oldest]
            file.remove(oldest)
        assert file.all() == after_a_kill(path) == calls
    assert path.stat().st_size <= max(small_bytes, 100 * 2 * len(steps))


def test_an_incomplete_record_affects_no_other(path: Path) -> None:
    file = PendingRecords(path, Destination)
    file.add(1, to("a"))
    complete = path.read_bytes()
    file.add(2, to("b"))
    length_at = next(at for at, byte in enumerate(path.read_bytes()) if byte != complete[at])
    content = bytearray(path.read_bytes())
    content[length_at : length_at + record_file.LENGTH_BYTES] = record_file.END  # it is written last
    path.write_bytes(content)
    assert PendingRecords(path, Destination).all() == {1: to("a")}


def test_records_of_another_protocol_count_as_lost(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program = Program("id", "address", 0.0)
    with monkeypatch.context() as patch:
        patch.setattr("ray_sched.journal.record_file.OWN_PROTOCOL", "protocol 0")
        PendingRecords(path, Program).add(1, program)
        assert PendingRecords(path, Program).all() == {1: program}
    assert PendingRecords(path, Program).all() == {}


def test_closing_deletes_a_file_without_open_calls(path: Path) -> None:
    file = PendingRecords(path, Destination)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    file.add(1, to("a"))
    file.close()
    assert path.exists()
    again = PendingRecords(path, Destination)
    again.remove(1)
    again.close()
    again.close()
    assert not path.exists()


def test_closing_can_forget_the_open_calls(path: Path) -> None:
    file = PendingRecords(path, Destination)
    file.add(1, to("a"))
    file.close(forget=True)
    assert not path.exists()
