"""What an idle executor keeps. `tests/programs/test_processes.py` has the test for zombies."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.commands import PATIENCE_S, START_TIMEOUT


@pytest.mark.nightly
def test_an_idle_executor_keeps_no_memory_of_a_functions_own_threads(tmp_path: Path) -> None:
    """This needs a new executor, because each heap keeps twice the largest block that was ever freed."""
    command = [sys.executable, str(Path(__file__).with_name("scripts") / "freed_memory.py")]
    environment = os.environ | START_TIMEOUT | {"RAY_SCHED_STATE_DIR": str(tmp_path)}
    subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=PATIENCE_S)
