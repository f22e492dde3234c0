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


@pytest.mark.parametrize(
    "script", [pytest.param("like_a_module.py", marks=pytest.mark.slow), "whole_code.py", "rebuilt.py"]
)
@pytest.mark.nightly
def test_the_cells_of_a_script(program: Program, script: str) -> None:
    modules = {name: (SCRIPTS / name).read_text() for name in ("tuning.py", "plugins.py")}
    program.write({"main.py": RUN_CELLS, "cells.py": (SCRIPTS / script).read_text(), **modules})
    assert (failures := program.run()) == "", failures
