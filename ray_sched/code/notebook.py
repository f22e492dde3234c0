"""What ray_sched knows about IPython and Jupyter. It never imports them."""

from __future__ import annotations

import ast
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple


class CellRun(NamedTuple):
    cell: str
    """The cell's id, which survives edits; its text if the front end sends no id."""
    number: int


def _shell() -> Any:
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)
    return get_ipython and get_ipython()


def is_kernel() -> bool:
    """Return whether this process is the kernel of a notebook."""
    kernel = sys.modules.get("ipykernel.kernelapp")
    return kernel is not None and bool(kernel.IPKernelApp.initialized())


def current_cell() -> CellRun | None:
    """Return the cell that is running; None outside of IPython."""
    if (shell := _shell()) is None:
        return None
    cell_id = getattr(shell, "parent_header", {}).get("metadata", {}).get("cellId")
    return CellRun(cell_id or shell.history_manager.input_hist_raw[-1], shell.execution_count)


def on_autoreload(callback: Callable[[], None]) -> None:
    """Call a function before each cell for which `%autoreload` may load edited files. Idempotent."""
    if (shell := _shell()) is not None:
        _register(shell, callback)


@cache
def _register(shell: Any, callback: Callable[[], None]) -> None:
    def before_cell(info: object) -> None:
        if "autoreload" in shell.magics_manager.magics["line"]:
            callback()

    shell.events.register("pre_run_cell", before_cell)


def on_constants(callback: Callable[[list[str]], None]) -> None:
    """Call a function before each cell, with the variables to which it assigns a constant. Idempotent."""
    if (shell := _shell()) is not None:
        _register_for_constants(shell, callback)


@cache
def _register_for_constants(shell: Any, callback: Callable[[list[str]], None]) -> None:
    def before_cell(info: Any) -> None:
        with suppress(SyntaxError, ValueError):  # the shell reports it
            callback([*_assigned_constants(ast.parse(shell.transform_cell(info.raw_cell)))])

    shell.events.register("pre_run_cell", before_cell)


def _assigned_constants(cell: ast.Module) -> Iterator[str]:
    for statement in cell.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
            values = statement.value.elts if isinstance(statement.value, ast.Tuple) else [statement.value]
            if any(isinstance(each, ast.Constant) for each in values):
                for target in statement.targets if isinstance(statement, ast.Assign) else [statement.target]:
                    names = target.elts if isinstance(target, ast.Tuple) else [target]
                    yield from (each.id for each in names if isinstance(each, ast.Name))
