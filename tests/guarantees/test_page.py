"""Each promise of docs/guarantees.md has a test."""

from __future__ import annotations

import ast
import re
from pathlib import Path

from tests.guarantees.calls import KINDS

ROOT = Path(__file__).parents[2]


def test_each_cell_names_a_test_that_exists() -> None:
    sources = "".join(file.read_text() for file in ROOT.glob("tests/**/test_*.py"))
    tests = {*re.findall(r"^def (test_\w+)", sources, re.MULTILINE)}
    page = (ROOT / "docs/guarantees.md").read_text()
    _, _, *rows = page[page.index("| what happens |") :].partition("\n\n")[0].splitlines()
    assert rows
    for row in rows:
        failure, *cells = row.strip("| ").split(" | ")
        assert len(cells) == len(KINDS), failure
        for cell in cells:
            named = {*re.findall(r"<!-- (\w+) -->", cell)}
            assert named and named <= tests, f"{failure} {cell}"


def test_ci_runs_the_tests_of_the_guarantees() -> None:
    named = re.findall(r"<!-- (test_\w+) -->", (ROOT / "docs/guarantees.md").read_text())
    sources = [file.read_text() for file in ROOT.glob("tests/**/test_*.py")]
    assert named
    for name in {*named}:
        [tree] = [ast.parse(source) for source in sources if f"\ndef {name}(" in source]
        [test] = [each for each in tree.body if getattr(each, "name", "") == name]
        of_module = [each for each in tree.body if ast.unparse(each).startswith("pytestmark")]
        assert "nightly" not in "".join(map(ast.unparse, [*of_module, *test.decorator_list])), name
