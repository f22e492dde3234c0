"""What ray_sched knows about IPython and Jupyter. It never imports them."""

from __future__ import annotations

import sys
from collections.abc import Callable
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
