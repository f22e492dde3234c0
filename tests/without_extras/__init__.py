"""Lets new processes run without optional packages, as after `pip install ray-sched`.

Otherwise Ray imports these packages in each actor, which is a third of the time that the actor takes to
start.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager

import pytest


@contextmanager
def extras_hidden() -> Iterator[None]:
    """Hide the packages from the processes that start within the block, and from their descendants."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.path.dirname(__file__), prepend=os.pathsep)
        yield
