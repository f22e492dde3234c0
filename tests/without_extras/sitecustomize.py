"""Hides optional packages, and shortens imports. Python imports this file at its start."""

import gc
import sys
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec, spec_from_file_location

HIDDEN = {"pyarrow", "wcwidth"}
if "--minimal" in sys.orig_argv:  # without ray[default], Ray's agent imports it only for unused modules
    HIDDEN.add("pydantic")


class WithoutExtras(PathFinder):
    @classmethod
    def find_spec(cls, name, path=None, target=None):
        return None if name in HIDDEN else super().find_spec(name, path, target)


sys.meta_path[sys.meta_path.index(PathFinder)] = WithoutExtras
gc.set_threshold(20_000, 10, 10)  # as in conftest.py: imports leave hardly any garbage

# Nodes that a test starts with Ray's own commands lack the hook of a group's own cluster.
if any(word.endswith("/bin/ray") or "/site-packages/ray/" in word for word in sys.orig_argv[1:3]):
    # Load the hook from its file, so that Ray is imported before ray_sched.
    package = find_spec("ray_sched").submodule_search_locations[0]
    spec = spec_from_file_location("hook", f"{package}/cluster/launch/import_hook/sitecustomize.py")
    spec.loader.exec_module(hook := module_from_spec(spec))
    hook.import_ray()
