"""Each call sees the thread counts, the environment and the working directory of a first call."""

import os
import subprocess
import sys
from importlib.metadata import files
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S, START_TIMEOUT

SCRIPTS = Path(__file__).with_name("scripts")
SEQUENCES = 6
"""Each loads a copy of OpenMP, and glibc has thread-local storage for only a few more."""


def run(folder: Path, script: str, *arguments: str) -> None:
    (openmp,) = [file.locate() for file in files("scikit-learn") or () if file.name.startswith("libgomp")]
    inherited = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    environment = inherited | START_TIMEOUT | {"RAY_SCHED_STATE_DIR": str(folder)}
    command = [sys.executable, str(SCRIPTS / script), str(openmp), *arguments]
    subprocess.run(command, cwd=folder, env=environment, check=True, timeout=PATIENCE_S)


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="BLAS uses at most the machine's cores")
def test_libraries_follow_the_size_in_each_thread(tmp_path: Path) -> None:
    run(tmp_path, "cores_in_threads.py")


@pytest.mark.nightly
def test_random_sequences_of_calls_in_one_executor(tmp_path: Path) -> None:
    run(tmp_path, "call_sequences.py", str(SEQUENCES))
