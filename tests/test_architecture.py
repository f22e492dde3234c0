"""The folders import each other as docs/architecture.md says."""

from __future__ import annotations

import ast
import functools
import importlib
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

import ray_sched
from ray_sched.serialization.moved import MOVED

ROOT = Path(ray_sched.__file__).parent
LAYERS = (
    {"__init__"},
    {"cli", "cloudburst", "django", "local", "pytest_plugin", "testing"},
    {"actors"},
    {"web"},
    {"scheduler", "executor"},
    {"ingress", "relay"},
    {"cluster"},
    {"client"},
    {"ray_access"},
    {"releases"},
    {"code"},
    {"signatures"},
    {"runtime"},
    {"kvs", "observe", "sim"},
    {"core"},
    {"blobs", "serialization", "journal", "config", "policy"},
    {"wire"},
    {"errors"},
    {"basics"},
)
"""A folder, or a module beside the folders, may import from its own layer and from those below."""
CORE_LAYERS = (
    {"jobs"},
    {"lifecycle", "pins"},
    {"scheduling"},
    {"call_data"},
    {"cloudburst", "dag_runs"},
    {"values", "limits"},
    {"stats", "runs"},
    {"catalog"},
    {"calls"},
    {"executors"},
    {"backoff", "bounded_dict", "generated_names", "clock", "slices", "sorted_items"},
)
"""A part of the core imports only from the layers below its own."""
FOR_FUNCTIONS = ("ray_sched.client.connecting", "ray_sched.client.state")
"""What executors import from the client: functions use it."""
NOT_IN_CORE = {"ray", "zmq", "time", "threading", "asyncio", "socket", "os"}
"""The core only decides. It may import `random` for the type: its callers create the generators."""


@functools.cache
def imports(file: Path) -> set[str]:
    names: set[str] = set()
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            names.update(name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            names.update(f"{node.module}.{name.name}" for name in node.names)
    return names


def imported(file: Path) -> Iterator[str]:
    """The names of imported modules, and of the modules that the imported names are in."""
    for name in imports(file):
        yield name
        yield name.rpartition(".")[0]


def folders_used_by(file: Path) -> set[str]:
    """An exported name, such as `ray_sched.connect`, counts as the folder that defines it."""
    names = {name.split(".")[1] for name in imports(file) if name.startswith("ray_sched.")}
    if "ray_sched" in imports(file):
        attributes = (
            node for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Attribute)
        )
        names |= {node.attr for node in attributes if getattr(node.value, "id", "") == "ray_sched"}
    return {
        ray_sched._MODULES.get(name, name).partition(".")[0] for name in names - {"__file__", "__version__"}
    }


@pytest.mark.slow
def test_no_folder_imports_one_above_it() -> None:
    layer_of = {package: number for number, layer in enumerate(LAYERS) for package in layer}
    files = {file: file.relative_to(ROOT).parts[0].removesuffix(".py") for file in ROOT.rglob("*.py")}
    assert {*files.values()} == {*layer_of}
    upward = {
        (str(file.relative_to(ROOT)), used)
        for file, package in files.items()
        for used in folders_used_by(file)
        if layer_of[used] < layer_of[package]
    }
    assert not upward


def test_a_part_of_the_core_imports_only_lower_ones() -> None:
    layer_of = {part: number for number, layer in enumerate(CORE_LAYERS) for part in layer}
    core = ROOT / "core"
    parts = {file: file.relative_to(core).parts[0].removesuffix(".py") for file in core.rglob("*.py")}
    assert {*parts.values()} == {*layer_of, "__init__"}
    used = {
        (part, name.split(".")[2])
        for file, part in parts.items()
        for name in imports(file)
        if name.startswith("ray_sched.core.")
    }
    assert not {(part, other) for part, other in used if part != other and layer_of[other] <= layer_of[part]}


def test_executors_import_only_the_client_that_functions_use() -> None:
    files = [ROOT / "actors/executor.py", *(ROOT / "executor").rglob("*.py")]
    names = {name for file in files for name in imports(file)}
    assert {name.rpartition(".")[0] for name in names if name.startswith("ray_sched.client")} == {
        *FOR_FUNCTIONS
    }


def test_each_folder_says_what_it_holds() -> None:
    for init in ROOT.rglob("__init__.py"):
        assert ast.get_docstring(ast.parse(init.read_text())), init


def test_the_folders_of_the_tests_mirror_the_package() -> None:
    tests = Path(__file__).parent
    table = (tests.parent / "CONTRIBUTING.md").read_text().partition("| folder | content |")[2]
    listed = re.findall(r"`(\w+)`", table.partition("\n\n")[0])
    folders = {file.parent.relative_to(tests) for file in tests.glob("*/**/test_*.py")}
    for folder in folders:
        is_mirror = (ROOT / folder).is_dir() or (ROOT / folder).with_suffix(".py").is_file()
        assert is_mirror or folder.parts[0] in listed or "scripts" in folder.parts, folder


@pytest.mark.parametrize("former", MOVED)
def test_a_former_name_gives_the_module_that_has_moved(former: str) -> None:
    assert importlib.import_module(former) is importlib.import_module(MOVED[former])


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
    makers = [file for file in ROOT.rglob("*.py") if "zmq.Context(" in file.read_text()]
    assert makers == [ROOT / "wire/sockets.py"]


def test_no_class_name_is_used_twice() -> None:
    defined = re.compile(r"^class (\w+)[(:\[]", re.MULTILINE)
    names = Counter(name for file in ROOT.rglob("*.py") for name in defined.findall(file.read_text()))
    assert not [name for name, count in names.items() if count > 1 and not name.startswith("_")]


@pytest.mark.slow
def test_the_handle_of_an_actor_does_not_load_its_parts() -> None:
    """Ray imports an actor's class in each process that has its handle."""
    code = """
import importlib, sys
from ray_sched.cluster.group import PARTS

for cls in PARTS.values():
    importlib.import_module(cls.partition(":")[0])
print(*sys.modules)
"""
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout
    parts = ("client.client", "scheduler.catalog", "core.lifecycle", "executor.run", "web.app")
    assert {*loaded.split()} & {f"ray_sched.{part}" for part in parts} == set()


@pytest.mark.slow
def test_the_tests_build_the_scheduler_in_one_place() -> None:
    """A second harness would need its own copy of what is around the handler."""
    tests, built = Path(__file__).parent, re.compile(r"\bCall(Owner|Handler)\(")
    builders = [file for file in tests.rglob("*.py") if built.search(file.read_text())]
    assert builders == [tests / "world/ingress.py"]


def long_programs(source: str) -> list[int]:
    """Return the line numbers of strings that hold more than 20 lines of Python. Docstrings do not count."""
    nodes = [*ast.walk(ast.parse(source))]
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    statement = re.compile(r"^ *(import \w|from \S+ import |def \w|class \w|assert )", re.MULTILINE)
    found = set()
    for node in [each for each in nodes if isinstance(each, ast.JoinedStr | ast.Constant)]:
        parts = node.values if isinstance(node, ast.JoinedStr) else [node]
        texts = [part.value for part in parts if isinstance(part, ast.Constant)]
        text = "".join(each for each in texts if isinstance(each, str))
        if node not in docstrings and len(text.strip().splitlines()) > 20 and statement.search(text):
            found.add(node.lineno)
    return sorted(found)


def test_no_test_module_is_imported() -> None:
    project = Path(__file__).parents[1]
    files = [file for folder in ("tests", "benchmarks") for file in (project / folder).rglob("*.py")]
    tests = {file.stem for file in files if file.stem.startswith("test_")}
    importing = re.compile(r"^ *(from|import) .*\btest_|^ +test_\w+,$", re.MULTILINE)  # parsing all is slow
    suspects = [file for file in files if importing.search(file.read_text())]
    found = [f"{file}: {name}" for file in suspects for name in imports(file) if tests & {*name.split(".")}]
    assert not found, "move what tests share into a support module beside them, or into conftest.py"


@pytest.mark.slow
def test_long_programs_are_files_and_not_strings() -> None:
    """Ruff does not check the code in a string."""
    code = "import os\n" * 11
    source = f"short = {code!r}\nlong = {code * 2!r}\njoined = f{code + '{x}' + code!r}"
    assert long_programs(source) == [2, 3]
    project = Path(__file__).parents[1]
    files = [file for folder in ("tests", "benchmarks") for file in (project / folder).rglob("*.py")]
    found = [f"{file}:{line}" for file in files for line in long_programs(file.read_text())]
    assert not found, "move these programs into files, in a folder `scripts` beside the test"


@pytest.mark.slow
def test_clients_and_executors_import_neither_ray_nor_the_schedulers_state() -> None:
    """Each of these modules would delay the start of every program and executor."""
    program = (
        "import sys, ray_sched.client.decorator, ray_sched.executor.executor_server; print(*sys.modules)"
    )
    loaded = {*subprocess.check_output([sys.executable, "-c", program], text=True).split()}
    assert not loaded & {"ray", "ray_sched.core.scheduling", "ray_sched.core.values.blobs"}


@pytest.mark.slow
def test_an_executor_starts_with_the_client_and_without_opentelemetry() -> None:
    """A lazy import of the client would count against a call's time limit, again after each restart."""
    program = "import sys, ray_sched.executor.executor_server; print(*sys.modules)"
    loaded = {*subprocess.check_output([sys.executable, "-c", program], text=True).split()}
    assert "ray_sched.client.client" in loaded and "opentelemetry" not in loaded


def test_each_name_that_the_package_exports_can_be_imported() -> None:
    assert all(hasattr(ray_sched, name) for name in dir(ray_sched))


MAPS_MEMORY = {
    "blobs/shared_files.py": "`_mapped_file` takes the reader's lock; a writer maps only its draft",
    "blobs/kept_mappings.py": "`_mapped_file` keeps the lock while the mapping is lent",
    "blobs/copies.py": "its descriptor has the reader's lock",
    "executor/code/fresh_functions.py": "its descriptors are from `open_again`, or its own files",
    "blobs/transfers.py": "anonymous memory",
    "serialization/arrays.py": "the user's own files",
    "journal/record_file.py": "a journal, which is never a spare file",
    "kvs/change_counters.py": "counters, which are meant to change",
}
"""Why each module's mappings are safe. Without a lock, another value may overwrite a mapped file."""


def test_only_known_modules_map_files() -> None:
    mapping = re.compile(r"\bmmap\.mmap\(|(?<!class )\bPrivateMapping\(")
    found = {str(file.relative_to(ROOT)) for file in ROOT.rglob("*.py") if mapping.search(file.read_text())}
    assert found == MAPS_MEMORY.keys()
