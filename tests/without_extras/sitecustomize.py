"""Hides optional packages, and shortens imports. Python imports this file at its start."""

import gc
import sys
from importlib.machinery import PathFinder

HIDDEN = {"pyarrow", "wcwidth"}
if "--minimal" in sys.orig_argv:  # without ray[default], Ray's agent imports it only for unused modules
    HIDDEN.add("pydantic")


class WithoutExtras(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in HIDDEN else super().find_spec(name, path, target)


sys.meta_path[sys.meta_path.index(PathFinder)] = WithoutExtras
gc.set_threshold(20_000, 10, 10)  # as in conftest.py: imports leave hardly any garbage
