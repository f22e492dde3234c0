"""Errors, crashes and settings of the process, as programs see them. Their rules have tests without a
group."""

from __future__ import annotations

import pytest

from tests.programs.conftest import SCRIPTS, Program

pytestmark = pytest.mark.slow

CONNECT = "import os, ray_sched\nclient = ray_sched.connect()\n"
SET = """
def set_and_get(_): return os.environ.setdefault("TEA", os.path.basename(__file__))
print(*{future.result() for future in [client.submit(set_and_get, number) for number in range(30)]})
"""


def test_a_program_does_not_see_the_environment_of_another(program: Program) -> None:
    program.write({"first.py": CONNECT + SET, "second.py": CONNECT + SET})
    assert [program.run("first.py"), program.run("second.py")] == ["first.py\n", "second.py\n"]


def test_errors_arrive_with_their_details(program: Program) -> None:
    program.copy(SCRIPTS / "errors.py")
    program.run()
