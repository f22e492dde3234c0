"""An accepted call keeps what it needs, and nothing else is kept: generated programs on real processes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.addresses import new_address
from tests.namespaces import UNSHARE
from tests.programs.conftest import Program
from tests.waiting import eventually

DRIVER = Path(__file__).with_name("scripts") / "lifetimes" / "driver.py"
SMALL_SHARED_MEMORY = [
    *UNSHARE,
    "--mount",
    "sh",
    "-c",
    'mount -t tmpfs -o size=64m none /dev/shm && exec "$@"',
    "sh",
]

pytestmark = pytest.mark.cluster


@pytest.mark.slow
def test_recursive_functions_get_new_variables_and_a_fork_holds_its_handles(program: Program) -> None:
    program.copy(DRIVER.with_name("recursive.py"))
    program.run()


@pytest.mark.slow
def test_executors_keep_the_large_variables_of_modules_until_the_program_ends(program: Program) -> None:
    program.copy(DRIVER.with_name("module_variables"))
    files = [Path(line) for line in program.run().splitlines()]
    assert files
    eventually(lambda: not any(file.exists() for file in files), "the files are removed")


@pytest.mark.nightly
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seed", [1, 2])
def test_no_call_is_wrong_and_nothing_is_left(tmp_path: Path, seed: int) -> None:
    programs, steps, restarts = 4, 20, 1
    arguments = map(str, (new_address(), seed, programs, steps, restarts))
    done = subprocess.run(
        [*SMALL_SHARED_MEMORY, sys.executable, DRIVER, *arguments],
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
