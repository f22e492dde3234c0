"""Which program made a call, and when a program counts as dead."""

from __future__ import annotations

import pytest

from ray_sched.core.calls.programs import (
    GONE_S,
    ROUNDS_S,
    TCP_TIMEOUT_S,
    Program,
    Programs,
    detached,
    is_program,
    program_of,
)

ID = "0123456789abcdef"
ADDRESS = "tcp://127.0.0.1:1"


class File:
    """Keeps the programs in memory."""

    def __init__(self) -> None:
        self.records: dict[int, Program] = {}

    def add(self, number: int, record: Program) -> None:
        self.records[number] = record

    def remove(self, number: int) -> None:
        self.records.pop(number, None)

    def all(self) -> dict[int, Program]:
        return self.records.copy()


@pytest.fixture
def file() -> File:
    return File()


def reported(file: File, now: float = 0.0, connection: int = 7) -> Programs:
    programs = Programs(file, 0.0)
    programs.reported(ID, ADDRESS, "main.py", connection, now)
    return programs


def test_the_id_of_a_call_names_its_program() -> None:
    assert program_of(f"{ID}-1") == program_of(f"{ID}-{ID[::-1]}-1.2") == ID
    assert program_of("c0ffee00-0000-4000-a000-000000000000") == program_of("key") == ""
    assert is_program(ID)
    assert not is_program(f"{ID}-1")
    assert program_of(detached(f"{ID}-1")) == detached(ID) != ID


def test_a_program_is_dead_half_a_minute_after_its_connection_was_closed(file: File) -> None:
    programs = reported(file)
    programs.closed(8, 1.0)
    assert programs.dead(1000.0) == []
    programs.closed(7, 1.0)
    assert programs.dead(GONE_S) == []
    assert [programs.dead(1.0 + GONE_S + after) for after in ROUNDS_S] == [[ID]] * len(ROUNDS_S)
    assert programs.dead(1000.0) == []
    assert not file.records


def test_a_program_that_comes_back_in_time_is_not_dead(file: File) -> None:
    programs = reported(file)
    programs.closed(7, 1.0)
    programs.reported(ID, ADDRESS, "main.py", 9, GONE_S)
    programs.closed(7, GONE_S)  # a program has had this number before
    assert programs.dead(1000.0) == []


def test_a_program_that_comes_back_late_can_call_again(file: File) -> None:
    programs = reported(file)
    programs.closed(7, 1.0)
    assert programs.dead(1.0 + GONE_S) == [ID]
    programs.reported(ID, ADDRESS, "main.py", 9, 2.0 + GONE_S)
    assert programs.dead(1000.0) == []


def test_a_program_that_says_goodbye_or_is_silent_is_not_dead(file: File) -> None:
    programs = reported(file)
    assert programs.dead(1e6) == []
    programs.said_goodbye(ID)
    programs.closed(7, 1.0)
    assert programs.dead(1000.0) == []
    assert not file.records


def test_a_connection_that_timed_out_does_not_mean_that_its_program_has_died(file: File) -> None:
    programs = reported(file)
    programs.closed(7, TCP_TIMEOUT_S)
    assert programs.dead(1e6) == []


def test_a_restarted_scheduler_knows_which_connections_were_closed(file: File) -> None:
    reported(file).closed(7, 1.0)
    assert Programs(file, 10.0).dead(1.0 + GONE_S) == [ID]


def test_a_program_that_does_not_come_back_to_a_restarted_scheduler_is_dead_if_its_address_refuses(
    file: File,
) -> None:
    reported(file)
    programs = Programs(file, 100.0)
    assert programs.missing(99.0 + GONE_S) == []
    assert programs.missing(100.0 + GONE_S) == [Program(ID, ADDRESS)]
    assert programs.missing(1000.0) == []
    assert programs.dead(1000.0) == []
    programs.refused(ID, 1000.0)
    assert programs.dead(1000.0) == [ID]


def test_a_program_that_comes_back_to_a_restarted_scheduler_is_not_missing(file: File) -> None:
    reported(file)
    assert reported(file, 101.0).missing(1000.0) == []
