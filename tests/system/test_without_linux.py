"""The client works on systems that lack what only Linux has."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from ray_sched.cluster.group import Group
from ray_sched.wire.ports import RELAY
from tests.system.conftest import CONFIG

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.parametrize("host", [CONFIG.host, f"{CONFIG.host}:{RELAY}"], ids=["direct", "relay"])
def test_a_client_works_without_the_calls_of_linux(group: Group, host: str, tmp_path: Path) -> None:
    # As a module of `tests`, it would send that whole package to the executors.
    script = shutil.copy(Path(__file__).parents[1] / "without_linux.py", tmp_path)
    command = [sys.executable, script, host]
    program = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (program.returncode, program.stdout) == (0, "done\n"), program.stderr
