"""Only one module uses Ray's private parts, and it works without them."""

from __future__ import annotations

import ast
import importlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray._private.node import Node

from ray_sched.ray_access import ray_internals

PACKAGE = Path(ray_internals.__file__).parents[1]
PRIVATE = re.compile(
    r"\._(?!_version__)|^ray\.(core|experimental)\b|serialization_addons|\.(global_)?worker\b"
)


def names_of_ray(source: str) -> Iterator[str]:
    """Yield what a module uses of Ray: imports, attributes, and keywords of calls."""
    if not re.search(r"\bray\b", source):
        return
    nodes = [*ast.walk(ast.parse(source))]
    imported: dict[str, str] = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            imported |= {alias.asname or alias.name: alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            imported |= {alias.asname or alias.name: f"{node.module}.{alias.name}" for alias in node.names}
    imported = {name: full for name, full in imported.items() if full.partition(".")[0] == "ray"}
    yield from imported.values()

    def path(node: ast.AST) -> str:
        if isinstance(node, ast.Attribute):
            return path(node.value) and f"{path(node.value)}.{node.attr}"
        if isinstance(node, ast.Call):
            return path(node.func)
        return imported.get(node.id, "") if isinstance(node, ast.Name) else ""

    for node in nodes:
        if name := path(node):
            yield name
            yield from (f"{name}.{keyword.arg}" for keyword in getattr(node, "keywords", ()))


def uses_private_parts(source: str) -> bool:
    is_in_text = re.search(r"\bray\._(?!_)|__ray_|\"_(temp_dir|system_config|node_ip_address)\"", source)
    return bool(is_in_text) or any(map(PRIVATE.search, names_of_ray(source)))


@pytest.mark.parametrize(
    "source",
    [
        "from ray import _raylet",
        "from ray.util import serialization_addons",
        "from ray.experimental.internal_kv import something",
        "import ray as r; r.util._hidden()",
        "import ray; ray.get_runtime_context().worker",
        "import ray; ray.init(_memory=1)",
        "handle.__ray_call__",
    ],
)
def test_private_parts_are_recognized(source: str) -> None:
    assert uses_private_parts(source)


@pytest.mark.slow
def test_only_one_module_uses_private_parts_of_ray() -> None:
    found = [file.name for file in PACKAGE.rglob("*.py") if uses_private_parts(file.read_text())]
    assert found == ["ray_internals.py"]


def test_each_function_has_a_fallback(monkeypatch: pytest.MonkeyPatch) -> None:
    importlib.import_module("ray")
    for module in ("ray._raylet", "ray._private", "ray._private.node", "ray._private.state"):
        monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.setattr("ray.is_initialized", lambda: True)
    monkeypatch.setattr("ray.get_runtime_context", object)
    ray_internals.reread_variables()
    ray_internals.after_shutdown(lambda: pytest.fail("too early"))
    with ray_internals.without_api_server():
        pass
    assert ray_internals.draining_nodes() == set()
    assert ray_internals.may_add_nodes({"GPU": 1})
    assert not ray_internals.is_in_mode(0)


def test_the_api_server_is_left_out_only_within_the_block() -> None:
    before = dict(vars(Node))
    with ray_internals.without_api_server():
        Node.start_api_server(None)  # type: ignore[arg-type, call-arg]  # Ray's own method would fail
    assert dict(vars(Node)) == before
