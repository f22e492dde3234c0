"""A call runs its own program's present code, in its own surroundings. The programs are in `scripts`."""

from __future__ import annotations

import os
import shutil
from contextlib import ExitStack
from pathlib import Path

import pytest

import ray_sched
from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.nightly

SEED = int(os.environ.get("SEED", "1"))


def copied(scripts: str, folder: Path, host: str) -> Program:
    shutil.copytree(SCRIPTS / scripts, folder, dirs_exist_ok=True)
    (folder / "data.txt").write_text(folder.name)
    return Program(folder, host)


@pytest.mark.parametrize(
    "arguments",
    [
        "environment",
        "command_line --factor 3",
        "log_file",
        "debugging",
        pytest.param("script_functions", marks=pytest.mark.slow),
        pytest.param("large_global", marks=pytest.mark.nightly),
        pytest.param("thread_settings", marks=pytest.mark.nightly),
    ],
)
def test_a_call_returns_what_the_pool_does(group: str, tmp_path: Path, arguments: str) -> None:
    copied("rows", tmp_path, group).run("main.py", *arguments.split())


def test_a_notebook_and_its_calls_run_the_same_code(group: str, tmp_path: Path) -> None:
    pytest.importorskip("IPython")
    copied("autoreload", tmp_path, group).run(IPYTHONDIR=str(tmp_path / ".ipython"))


def test_a_thread_that_a_function_has_left_keeps_its_folder(group: str, tmp_path: Path) -> None:
    first, second = (copied("rows", tmp_path / name, group) for name in "ab")
    first.run("main.py", "left_thread")
    try:
        second.run("main.py", "other_program")
    finally:
        (first.folder / "stop").touch()
    assert {*(first.folder / "seen").read_text().split()} == {"a"}


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("executors", "calls"),
    [
        pytest.param(1, 12, marks=pytest.mark.slow),
        pytest.param(1, 60, marks=pytest.mark.nightly),
        pytest.param(2, 60, marks=pytest.mark.nightly),
    ],
)
def test_three_programs_mix_all_sorts_of_calls(tmp_path: Path, executors: int, calls: int) -> None:
    with ray_sched.start(executors=executors) as client, ExitStack() as stack:
        processes = {}
        for name in "abc":
            program = copied("mixed", tmp_path / name, client.group.host)
            with (program.folder / "helper.py").open("a") as helper:
                helper.write(f"NAME = {name!r}\n")
            processes[name] = stack.enter_context(program.start("main.py", name, str(SEED), str(calls), "3"))
            stack.callback(processes[name].kill)
        for name, process in processes.items():
            assert process.communicate(timeout=250) == (f"{name}\n", "")
