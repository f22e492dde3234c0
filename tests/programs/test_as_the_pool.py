"""Programs get what they get from the standard library's pool: see docs/semantics.md."""

from __future__ import annotations

import pytest

import ray_sched
from tests.programs.conftest import SCRIPTS, Program
from tests.waiting import eventually

pytestmark = pytest.mark.slow


def run(program: Program, script: str, *arguments: str) -> list[str]:
    program.copy(SCRIPTS / "as_the_pool" / script)
    return program.run("main.py", *arguments).splitlines()


def test_the_arguments_of_a_call_are_one_pickle(program: Program) -> None:
    lines = run(program, "one_pickle.py")
    assert lines == ["1 1 1 1 1 1 1 1 1 1 0"] * 4


def test_large_variables_travel_with_a_callable_that_is_sent_as_an_argument(program: Program) -> None:
    program.write({"tables.py": "table = []\ndef size(*_): return len(table)"})
    lines = run(program, "large_variables.py")
    assert lines == ["10000", "[20000, 20000]"]


def test_the_items_of_a_map_are_calls_of_their_own(program: Program) -> None:
    lines = run(program, "map_items.py")
    assert lines == ["{1}", "True", "1000", "550", "12000 4950"]


@pytest.mark.parametrize("chunksize", [pytest.param("1", marks=pytest.mark.nightly), "10"])
@pytest.mark.nightly
def test_ctrl_c_in_a_map_stops_its_running_items(program: Program, chunksize: str) -> None:
    assert run(program, "interrupted_map.py", chunksize) == ["1"]


def test_a_normal_end_runs_all_items_and_calls_that_wait_for_others(program: Program) -> None:
    run(program, "normal_exit.py")
    eventually(lambda: len([*(program.folder / "saved").iterdir()]) == 1001, "all calls have run")


@pytest.mark.parametrize("first", ["client.submit(abs, -1).result()", "1"])
def test_a_call_after_the_shutdown_of_the_interpreter_is_refused(program: Program, first: str) -> None:
    main = """
import atexit, ray_sched

@atexit.register
def last():
    try:
        client.submit(abs, -2)
    except RuntimeError as error:
        print(error)

client = ray_sched.connect()
"""
    program.write({"main.py": f"{main}print({first})"})
    assert program.run().startswith("1\ncannot schedule new futures after interpreter shutdown")


def test_a_map_refuses_a_chunksize_below_one(group: str) -> None:
    with ray_sched.connect(group) as client, pytest.raises(ray_sched.InvalidArgumentError, match="chunksize"):
        client.map(abs, [1], chunksize=0)


def test_a_function_is_called_as_it_was_submitted(program: Program) -> None:
    lines = run(program, "keywords.py")
    assert lines == [
        "((1,), {'last': (2,), 'large': True})",
        "((1,), {'only_for_the_decorator': 2})",
        "{'self': 2, 'fn': 3, 'library': 4}",
        "[5, 5, 5, 5, 5]",
    ]


def test_wait_wakes_for_the_first_error_and_no_error_leaves_a_future_open(program: Program) -> None:
    lines = run(program, "first_error.py")
    assert lines == ["True", "True", "1225 1"]


def test_a_child_that_ends_leaves_the_files_of_its_parent(program: Program) -> None:
    lines = run(program, "child_exits.py")
    assert lines == ["0", "{100000}"]


@pytest.mark.nightly
def test_a_client_connects_again_after_a_fork(program: Program) -> None:
    lines = run(program, "fork.py")
    assert lines == ["0 0", "121 None 25"]


@pytest.mark.parametrize("patching", ["early", "late"])
@pytest.mark.nightly
def test_a_client_works_with_gevent(program: Program, patching: str) -> None:
    lines = run(program, "with_gevent.py", patching)
    assert lines == ["2470 499500", "1 1000000", "None"]
