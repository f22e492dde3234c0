"""The folders import each other as docs/architecture.md says."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import ray_sched

ROOT = Path(ray_sched.__file__).parent
LAYERS = (
    {"cli"},
    {"web"},
    {"control", "executor"},
    {"ingress"},
    {"cluster"},
    {"client"},
    {"kvs"},
    {"observe", "sim"},
    {"core"},
    {"wire"},
)
"""A folder may import from its own layer and from those below."""
NOT_IN_CORE = {"ray", "zmq", "time", "threading", "asyncio", "socket", "os"}
"""The core only decides. It may import `random` for the type: its callers create the generators."""


def imports(file: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from (f"{node.module}.{name.name}" for name in node.names)


def imported(file: Path) -> Iterator[str]:
    """The names of imported modules, and of the modules that the imported names are in."""
    for name in imports(file):
        yield name
        yield name.rpartition(".")[0]


def test_no_folder_imports_one_above_it() -> None:
    layer_of = {folder: number for number, layer in enumerate(LAYERS) for folder in layer}
    folders = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert folders == set(layer_of)
    for folder, layer in layer_of.items():
        for file in (ROOT / folder).rglob("*.py"):
            for name in imports(file):
                parts = name.split(".")
                if parts[0] == "ray_sched" and len(parts) > 1 and parts[1] in layer_of:
                    assert layer_of[parts[1]] >= layer, f"{file.relative_to(ROOT)} imports {name}"


def test_no_imports_in_a_circle() -> None:
    """Also not within a folder, or for types only."""
    files = {
        ".".join(file.relative_to(ROOT.parent).with_suffix("").parts).removesuffix(".__init__"): file
        for file in ROOT.rglob("*.py")
    }
    del files["ray_sched"]  # what it exports, it imports when it is used
    left = {
        name: {each for each in imported(file) if each != name} & files.keys() for name, file in files.items()
    }
    while ends := {name for name, needs in left.items() if not needs}:
        left = {name: needs - ends for name, needs in left.items() if name not in ends}
    assert not left, "these modules, or modules that they import, import each other"


def test_the_core_has_no_clock_no_threads_and_no_network() -> None:
    for file in (ROOT / "core").rglob("*.py"):
        found = {name.partition(".")[0] for name in imports(file)} & NOT_IN_CORE
        assert not found, f"{file.relative_to(ROOT)} imports {found}"


def test_all_sockets_come_from_contexts_with_keep_alive() -> None:
    makers = [
        str(file.relative_to(ROOT)) for file in ROOT.rglob("*.py") if "zmq.Context(" in file.read_text()
    ]
    assert makers == [ROOT / "wire/sockets.py"]
