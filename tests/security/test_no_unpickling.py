"""No module that runs in the control plane uses anything that unpickles."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

import ray_sched

ROOT = Path(ray_sched.__file__).parent
MAY_UNPICKLE = {
    "executor/": "runs the users' code",
    "client/": "reads a client's results and keys",
    "code/": "sends functions from clients to executors",
    "signatures/annotations.py": "evaluates the annotations of loaded functions",
    "runtime/": "raises remote errors in clients",
    "kvs/anna_client.py": "reads values for Cloudburst's clients and functions",
    "kvs/objects.py": "reads values for clients and functions",
    "cli/": "runs as a client",
    "testing.py": "reads the arguments of a test's own jobs, as a client",
    "django/": "runs in clients and executors",
    "serialization/values.py": "defines it for executors and clients",
    "serialization/unpickling.py": "does it for values.py",
    "serialization/arrow_arrays.py": "does it for the objects in arrays, for values.py",
    "serialization/stored_form.py": "does it for stored values with large arrays, for values.py",
    "serialization/reducers.py": "pickles definitions, and rebuilds them for values.py",
    "serialization/small_values.py": "does what values.py does, for the items of a map",
    "serialization/pickling.py": "only pickles",
    "serialization/arrays.py": "only pickles",
    "serialization/own_modules.py": "only reads cloudpickle's list of modules",
    "serialization/pickler.py": "only pickles",
    "serialization/item_pickler.py": "only pickles",
    "serialization/cloudpickle_internals.py": "only pickles",
    "blobs/shared_files.py": "holds their large values",
    "cluster/launch/supervisor.py": "reads its configuration from the process that started it",
    "cluster/handle.py": "reads only the arguments of actor calls, which Ray itself unpickles",
    "cluster/local_mode.py": "copies arguments within one process, only in Ray's local mode",
    "journal/record_file.py": "reads its own file (mode 0600) with marshal: only plain tuples",
    "journal/journal_file.py": "writes such a file",
}
PICKLERS = r"_?c?pickle|cloudpickle|dill|marshal|shelve|joblib|jsonpickle"
READERS = r"loads\w*|unpickling|from_value|object_in|Unpickler|find_class|eval|exec"
ALLOWED = {("scheduler/handle_methods.py", "values.loads")}
"""It names the function that the reader of a `RemoteValue` calls."""


def unpicklers(source: str) -> set[str]:
    """Return the names in a module that can unpickle."""
    if not re.search(rf"\b({PICKLERS}|{READERS})\b", source):  # each collection would parse all modules
        return set()
    names = set()
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.alias):
            names.add(node.name)
        elif isinstance(node, ast.ImportFrom):
            names.add(node.module or "")
        elif isinstance(node, ast.Attribute):
            names.add(ast.unparse(node))
        elif isinstance(node, ast.Call):
            names.add(ast.unparse(node.func))
    return {
        name
        for name in names
        if re.fullmatch(rf"({PICKLERS})(\..*)?|(?!(json|tomllib)\.)(.*\.)?({READERS})", name)
    }


FOUND = {
    name: unpicklers(file.read_text())
    for file in sorted(ROOT.rglob("*.py"))
    for name in [file.relative_to(ROOT).as_posix()]
    if not name.startswith(tuple(MAY_UNPICKLE))
}
"""Read before any test runs: CPython 3.11 may fail to parse while another thread formats a traceback."""


@pytest.mark.parametrize("name", FOUND)
def test_a_module_of_the_control_plane_cannot_unpickle(name: str) -> None:
    assert not {found for found in FOUND[name] if (name, found) not in ALLOWED}


@pytest.mark.parametrize(
    "source",
    [
        "import pickle",
        "import cloudpickle as c",
        "from pickle import loads",
        "from ray_sched.serialization.values import from_value",
        "from ray_sched import unpickling",
        "from ray_sched.serialization.unpickling import load",
        "def f(values, raw):\n    return values.loads(raw)",
        "def f(raw):\n    return eval(raw)",
    ],
)
def test_the_check_finds_unpicklers(source: str) -> None:
    assert unpicklers(source)
