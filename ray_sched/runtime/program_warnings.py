"""Warns the program, from its own process or from an executor.

An executor's warning filters are not the program's choice: Ray's SSH runner exports `PYTHONWARNINGS=ignore`.
So code that may run on an executor uses `warn` instead of `warnings.warn`.
"""

from __future__ import annotations

import warnings

from ray_sched.runtime import nesting


def warn(text: str, category: type[Warning] = UserWarning, *, stacklevel: int = 1) -> None:
    """Issue a warning that only the program's own filters can suppress."""
    if nesting.on_warning is None:
        warnings.warn(text, category, stacklevel=stacklevel + 1)
    else:
        nesting.on_warning(text)


def can_reach_program() -> bool:
    """Return False while an executor works for no call, for example when it loads a pinned function."""
    return nesting.on_warning is None or nesting.current_request() is not None
