"""Commands that join the group's Ray cluster."""

from __future__ import annotations

import pytest

from tests.programs.conftest import Program

pytestmark = pytest.mark.cluster

STATUS = """
import sys
from ray_sched.cli.main import main

main(["status"], standalone_mode=False)
print(sorted({"ray", "pyarrow", "pydantic", "requests", "starlette", "urllib3"} & sys.modules.keys()))
"""


def test_a_command_imports_ray_without_its_optional_packages(program: Program, group: str) -> None:
    output = program.run("-c", STATUS)
    assert output.startswith(f"Group {group}: ") and output.endswith("['ray']\n")
