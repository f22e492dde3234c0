"""An item of a map keeps what a call has, whatever the size of its block."""

from __future__ import annotations

import pytest

from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.slow


def run(program: Program, case: str, size: int | None = None) -> list[str]:
    program.copy(SCRIPTS / "blocks.py")
    return program.run("main.py", case, str(size)).splitlines()


@pytest.mark.parametrize("size", [None, 7, 1000])
def test_each_item_has_its_own_outcome_and_runs_once(program: Program, size: int | None) -> None:
    lines = run(program, "own_outcomes", size)
    assert lines == [
        "['bytes', 'str', 'list'] [100, 200, 300, 500, 700, 800, 900, 1100]",
        "True This is item 700 of the map (from 0): 700, 'raise' 200000",
        "['[work] line of 1200', '[work] line of 600']",
        "True",
    ]


def test_a_crash_a_time_limit_and_a_retry_are_those_of_one_item(program: Program) -> None:
    lines = run(program, "crash_time_limit_and_retry", 1000)
    assert lines == ["{300: 'ExecutorDiedError', 650: 'TimeLimitError'}", "True", "True", "Counter({450: 1})"]


@pytest.mark.nightly
def test_a_time_limit_stops_an_item_that_holds_the_gil(program: Program) -> None:
    lines = run(program, "held_gil", 1000)
    assert lines == ["{300: 'TimeLimitError'}", "True"]


def test_a_forked_process_ends_with_its_item(program: Program) -> None:
    lines = run(program, "forks", 50)
    assert lines == ["[('fork, return', 0), ('fork, exit', 3), ('fork, raise', 1)] True"]


def test_the_items_behind_a_slow_one_run_elsewhere(program: Program) -> None:
    lines = run(program, "slow_item")
    assert lines == ["True 1"]


def test_an_item_of_a_slow_iterator_does_not_wait_for_further_ones(program: Program) -> None:
    lines = run(program, "slow_iterator")
    assert lines == ["[0, 1, 2]"]


def test_items_get_copies_of_their_own_and_may_be_futures(program: Program) -> None:
    lines = run(program, "own_copies")
    assert lines == ["[2, 2, 4, 2, 3, 100001, 2]"]


def test_the_rest_of_a_closed_map_does_not_run(program: Program) -> None:
    lines = run(program, "closed_map")
    assert lines == ["True"]
