"""The plugin in a project, while `RAY_SCHED_HOST` names a running development group."""

from __future__ import annotations

import re
from importlib.util import find_spec
from pathlib import Path

import pytest

import ray_sched
from tests.programs.conftest import SCRIPTS, Program

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

GUIDE = Path(__file__).parents[2] / "docs/guides/testing.md"
FILE = re.compile(r"^```(?:python|ini)\n# (\S+)\n(.*?)^```", re.MULTILINE | re.DOTALL)
UNUSED = """
import sys
def test_imports():
    loaded = {name for name in sys.modules if name.startswith(("ray", "zmq", "cloudpickle"))}
    parts = "errors", "pytest_plugin", "code", "code.import_log", "serialization", "serialization.moved"
    assert loaded == {"ray_sched", *(f"ray_sched.{part}" for part in parts)}
"""


def run_pytest(program: Program, *options: str) -> str:
    """Run pytest with our entry point. The other plugins of this environment take seconds to import."""
    with program.start("-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "ray_sched", *options) as run:
        output = "".join(run.communicate())
    assert run.returncode == 0, output
    return output


@pytest.mark.skipif(not find_spec("fastapi"), reason="FastAPI is not installed")
@pytest.mark.parametrize("options", ["", pytest.param("-p xdist -n 2", marks=pytest.mark.nightly)])
def test_the_guide_passes_and_the_development_group_gets_no_call(
    program: Program, group: str, options: str
) -> None:
    program.write(dict(FILE.findall(GUIDE.read_text())))
    program.write({"test_fixtures.py": (SCRIPTS / "with_fixtures.py").read_text()})
    assert "5 passed" in run_pytest(program, *options.split())
    with ray_sched.connect(group) as client:
        for module in "orders.", "test_fixtures.":
            assert not client.list(module)
            assert not [job for job in client.jobs() if job.function.startswith(module)]
    assert not (program.folder / "orders.db").exists()


def test_a_project_without_the_fixture_imports_almost_nothing(program: Program) -> None:
    program.write({"test_unused.py": UNUSED})
    assert "1 passed" in run_pytest(program)
