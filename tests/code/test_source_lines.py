"""Tracebacks from executors have the lines of functions that were sent as byte code."""

from __future__ import annotations

import pickle
import traceback
from pathlib import Path

import cloudpickle
import pytest

from ray_sched.code.source_lines import lines_of, with_lines


def defined(file: Path, source: str):
    file.write_text(source)
    variables = {"__name__": "__main__"}
    exec(compile(source, str(file), "exec"), variables)
    return variables["f"]


def traceback_of(function) -> str:
    with pytest.raises(ZeroDivisionError) as raised:
        pickle.loads(cloudpickle.dumps(function))()
    return "".join(traceback.format_exception(raised.value))


def test_inner_functions_and_a_last_line_without_an_end_are_shown(tmp_path: Path) -> None:
    file = tmp_path / "script.py"
    function = defined(file, "# a script\ndef f():\n    g = lambda: 1 / 0\n    return g()")
    shown = with_lines(traceback_of(function), lines_of([function]))
    assert f'  File "{file}", line 4, in f\n    return g()\n' in shown
    assert f'  File "{file}", line 3, in <lambda>\n    g = lambda: 1 / 0\n' in shown


def test_no_line_is_guessed_if_two_fit(tmp_path: Path) -> None:
    cells = [defined(tmp_path / f"cell_{n}.py", f"def f():\n    return {n} / 0\n") for n in (1, 2)]
    plain = traceback_of(cells[0])
    assert with_lines(plain, lines_of(cells)) == plain
