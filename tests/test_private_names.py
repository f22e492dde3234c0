"""The private names of each other package are in one module."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator, Set
from pathlib import Path

import pytest

import ray_sched

ROOT = Path(ray_sched.__file__).parent
SINGLE_USERS = {
    "client/graphs/files.py": {"_zmode"},  # zarr
    "code/captured.py": {"_abc_impl"},  # abc
    "signatures/core_schemas.py": {"_is_protocol", "_types_namespace"},  # typing, pydantic
    "code/process_objects.py": {"_inst", "_rand"},  # random, numpy
    "executor/code/release_finder.py": {"_frozen_importlib_external", "_NamespaceLoader"},  # importlib
    "executor/process/child_scripts.py": {"_extra_reducers"},  # multiprocessing
    "executor/process/environment.py": {"_Environ", "_collections_abc"},  # os
    "executor/process/leftovers.py": {
        "_cleanup",  # subprocess
        "_executor",  # loky
        "_forkserver",  # multiprocessing, as are the next two
        "_forkserver_pid",
        "_stop_unlocked",
    },
    "executor/run/previews.py": {"_meta"},  # Django, which documents it
    "kvs/anna_client.py": {"_deserialize"},  # anna
    "runtime/spans.py": {"_TRACER_PROVIDER"},  # opentelemetry
    "serialization/pickler.py": {"_local"},  # pathlib
    "wire/authentication.py": {"_socket"},  # socket
}
"""If only one module needs a package's private names, they stay there. Others are in `*_internals.py`."""
DOCUMENTED = {"_asdict", "_fields", "_make", "_replace", "_current_frames", "_exit", "_getframe"}
"""The standard library documents these, despite the underscore."""
UNDOCUMENTED = {"in_atomic_block", "run_on_commit", "savepoint_ids", "savepoint_state"}
"""Django keeps these for itself, although they have no underscore."""
NOT_NAMES = {"_NONE", "_RAY_SCHED_NODE_SEED", "_raised_as", "_pickled_fingerprint", "_registered", "_total"}
"""Strings of ray_sched that only look like private names of others."""


def is_private(name: str) -> bool:
    return name in UNDOCUMENTED or (name[:1] == "_" and bool(re.fullmatch(r"_[A-Za-z]\w*[A-Za-z\d]", name)))


def nodes_of(source: str) -> list[ast.AST]:
    """Return the nodes in the order of `ast.walk`, without plain reads of variables, which are most."""
    nodes: list[ast.AST] = [ast.parse(source)]
    for node in nodes:
        for field in node._fields:
            value = getattr(node, field)
            for child in value if type(value) is list else (value,):
                is_read = type(child.ctx if type(child) is ast.Name else child) is ast.Load
                if not is_read and isinstance(child, ast.AST):
                    nodes.append(child)
    return nodes


def defined_names(nodes: list[ast.AST]) -> Iterator[str]:
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                yield name
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def foreign_names(nodes: list[ast.AST], own: Set[str]) -> set[str]:
    """Return the private names that a module takes from other packages. `own` are defined by ray_sched."""
    imported: set[str] = set()
    found: set[str] = set()
    for node in nodes:  # an import comes before the expressions of the same block
        match node:
            case ast.Import() | ast.ImportFrom():
                for alias in node.names:
                    path = f"{getattr(node, 'module', '')}.{alias.name}".split(".")
                    if "ray_sched" not in path:
                        imported.add(alias.asname or alias.name.partition(".")[0])
                        found.update(path)
            case ast.Attribute(value, name):
                is_of_import = is_private(name) and ast.unparse(value).partition(".")[0] in imported
                if is_of_import or name not in own:
                    found.add(name)
            case ast.keyword(str(name)) if name not in own:
                found.add(name)
            case ast.Constant(str(text)) if re.fullmatch(r"\w+(\.\w+)+", text):  # a module's name
                found.update(text.split("."))
            case ast.Constant(str(text)) if text not in own and text not in NOT_NAMES:
                found.add(text)
    return {*filter(is_private, found)} - DOCUMENTED


@pytest.mark.slow
def test_private_names_of_other_packages_are_only_in_their_modules() -> None:
    files = [file for file in ROOT.rglob("*.py") if not file.stem.endswith(("_internals", "_pb2"))]
    trees = {file.relative_to(ROOT): nodes_of(file.read_text()) for file in files}
    own_by_folder = defaultdict(set)
    for file, tree in trees.items():
        own_by_folder[file.parts[0]].update(defined_names(tree))
    own_by_folder["ingress"] |= own_by_folder["journal"]  # it has a subclass of the journal
    found = {str(file): foreign_names(tree, own_by_folder[file.parts[0]]) for file, tree in trees.items()}
    assert {file: names for file, names in found.items() if names} == SINGLE_USERS


@pytest.mark.parametrize(
    "code",
    [
        "from dask import _secret",
        "from dask._secret import Task",
        "import dask._secret",
        "manager._secret",
        "super()._secret()",
        "replace(result, _secret=1)",
        "getattr(store, '_secret', None)",
        "sys.modules.get('dask._secret')",
        "import asyncio\n_secret = asyncio._secret",
    ],
)
def test_the_check_finds_each_form(code: str) -> None:
    tree = nodes_of(code)
    assert foreign_names(tree, {*defined_names(tree)}) == {"_secret"}
