"""Hides optional packages. Python imports this file at its start."""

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

# Nodes that a test starts with Ray's own commands lack the hook of a group's own cluster.
if any(word.endswith("/bin/ray") or "/site-packages/ray/" in word for word in sys.orig_argv[1:3]):
    from ray_sched.cluster.launch.import_hook.sitecustomize import import_ray

    import_ray()
