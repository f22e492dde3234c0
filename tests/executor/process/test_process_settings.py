"""What one program sets in an executor's process is not there for the next one, and is there when it
returns."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import WAIT_S

EXECUTOR = (Path(__file__).with_name("scripts") / "two_programs.py").read_text()
"""The settings belong to the whole process, so each test has one of its own."""


def run(folder: Path, case: str) -> None:
    command = [sys.executable, "-c", EXECUTOR, case]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0, done.stderr


def test_each_program_has_its_own_settings(tmp_path: Path) -> None:
    run(tmp_path, "own_settings")


@pytest.mark.parametrize("case", ["workers_of_joblib", "fork_server"])
@pytest.mark.slow
def test_reused_processes_serve_only_their_program_and_end_with_its_pools(tmp_path: Path, case: str) -> None:
    run(tmp_path, case)


def test_calls_in_all_threads_get_what_an_import_has_set_in_its_context(tmp_path: Path) -> None:
    run(tmp_path, "settings_of_an_import")


def test_a_call_gets_the_folder_that_has_the_path_of_the_working_directory_now(tmp_path: Path) -> None:
    run(tmp_path, "replaced_folder")


def test_all_programs_get_the_variables_that_the_import_of_a_package_sets(tmp_path: Path) -> None:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages" / "installed.py").write_text(
        "import os\nos.environ.setdefault('AT_IMPORT', '1')\ndef configure(): os.environ['LATER'] = '1'\n"
    )
    run(tmp_path, "variables_of_an_import")
