"""A script's functions and classes work like those of a module. `test_kernel.py` runs the same cells."""

from __future__ import annotations

import pytest

from tests.programs.conftest import SCRIPTS, Program

RUN_CELLS = """
import traceback
for cell in open("cells.py").read().split("# %% ")[1:]:
    try:
        exec(compile("# " + cell, cell.partition("\\n")[0], "exec"))
    except Exception:
        print(traceback.format_exc())
"""


@pytest.mark.slow
def test_a_script_works_like_a_module(program: Program) -> None:
    program.write(
        {
            "main.py": RUN_CELLS,
            "cells.py": (SCRIPTS / "like_a_module.py").read_text(),
            "tuning.py": (SCRIPTS / "tuning.py").read_text(),
        }
    )
    assert (failures := program.run()) == "", failures
