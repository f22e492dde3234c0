"""What stored pickles need: the former names of the modules that they refer to, and a former form of errors.

Pickles are not migrated, because the group never unpickles. So a function or class that a release has pickled
by name keeps that name, and its arguments. `tests/serialization/test_moved.py` lists these.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Final

MOVED: Final = {
    "ray_sched.client.closures": "ray_sched.client.uploads.closures",
    "ray_sched.client.declared": "ray_sched.client.decorator",
    "ray_sched.client.large_variables": "ray_sched.code.large_variables",
    "ray_sched.client.nesting": "ray_sched.runtime.nesting",
    "ray_sched.client.remote_errors": "ray_sched.runtime.remote_errors",
    "ray_sched.cluster.own_group": "ray_sched.cluster.launch.own_group",
    "ray_sched.code.around": "ray_sched.runtime.around",
    "ray_sched.code.served": "ray_sched.runtime.served",
    "ray_sched.pickling": "ray_sched.serialization.pickling",
}


class FormerNames:
    """A finder for `sys.meta_path`: importing a former name returns the same module as the new name."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def last_error_pickle(body: bytes) -> bytes:
    """Return the pickle of a stored error. Formats 2 to 5 may have a second, exact one after the first."""
    return body[-5 - int.from_bytes(body[-5:-1], "big") : -5] if body.endswith(b"!") else body
