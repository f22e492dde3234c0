"""Hides optional packages. Python imports this file at its start."""

import sys
from importlib.machinery import PathFinder

HIDDEN = {"pyarrow", "wcwidth"}


class WithoutExtras(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in HIDDEN else super().find_spec(name, path, target)


sys.meta_path[sys.meta_path.index(PathFinder)] = WithoutExtras
