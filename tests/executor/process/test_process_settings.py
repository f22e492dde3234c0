"""What the calls in a process find when its program has several versions."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import WAIT_S

EXECUTOR = (Path(__file__).with_name("scripts") / "two_versions.py").read_text()
"""The settings belong to the whole process, so each test has one of its own."""


def run(folder: Path, case: str) -> None:
    command = [sys.executable, "-c", EXECUTOR, case]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("case", ["workers_of_joblib", "fork_server"])
@pytest.mark.slow
def test_reused_processes_serve_only_their_version_and_end_with_its_pools(tmp_path: Path, case: str) -> None:
    run(tmp_path, case)


def test_calls_in_all_threads_get_what_an_import_has_set_in_its_context(tmp_path: Path) -> None:
    run(tmp_path, "settings_of_an_import")


def test_a_call_gets_the_folder_that_has_the_path_of_the_working_directory_now(tmp_path: Path) -> None:
    run(tmp_path, "replaced_folder")
