"""The bar of `progress=True`, for terminals and notebooks."""

from __future__ import annotations

import io
import sys
import time
from collections.abc import Iterable
from typing import Any, Final

from ray_sched.code import notebook

FREE_UPDATES: Final = 1000
UPDATE_S: Final = 0.1
"""The interval of further updates. Jupyter drops the output of a cell that writes too much."""


def progress_bar(label: str, length: int | None, items: Iterable[Any] | None = None) -> Any:
    """Return a `click.progressbar` on standard error."""
    import click

    make: Any = click.progressbar
    options = {"file": _CellOutput(), "color": False} if notebook.is_kernel() else {"file": sys.stderr}
    return make(items, length=length, label=label, show_pos=True, **options)


class _CellOutput(io.TextIOBase):
    """A cell can overwrite a line as a terminal does, although its stream is no terminal."""

    def __init__(self) -> None:
        self._updates = 0
        self._next_at = 0.0
        self._skipped = ""

    def isatty(self) -> bool:
        return True

    def write(self, text: str) -> int:
        self._updates += 1
        if text.endswith("\n"):
            sys.stderr.write(self._skipped + "\n")
        elif self._updates > FREE_UPDATES and time.monotonic() < self._next_at:
            self._skipped = text
        else:
            self._skipped = ""
            self._next_at = time.monotonic() + UPDATE_S
            sys.stderr.write(text)
        return len(text)
