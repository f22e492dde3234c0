"""Limits the source files that a test's functions take to the executors.

A client sends the whole packages of its program, which here are `tests` and `benchmarks`. Each new executor
would unpack and hash their 800 files. So a test sends only its own folder, and the modules that this imports.
The programs that tests start are not affected.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

from ray_sched.code import sources

ROOT = Path(__file__).parents[1]
PACKAGES = (ROOT / "tests", ROOT / "benchmarks")
_IMPORT = re.compile(r"(?:from|import) ((?:tests|benchmarks)[\w.]*)(?: import (\([^)]*\)|.*))?")
_all_files_of = sources._files_of


def _imported_by(file: Path) -> Iterator[Path]:
    """Yield the files that may be loaded with a module. Most of them do not exist."""
    yield from (ROOT / folder / "__init__.py" for folder in file.relative_to(ROOT).parents)
    for module, names in _IMPORT.findall(file.read_text()):
        path = ROOT.joinpath(*module.split("."))
        for each in (path, *map(path.joinpath, re.findall(r"\w+", names))):
            yield from (each.with_suffix(".py"), each / "__init__.py")


@cache
def needed_by(place: Path) -> list[Path]:
    """Return a file or the files of a folder, with all that they import from `PACKAGES`."""
    seen, left = set(), {*_all_files_of(place)}
    while left:
        seen.add(file := left.pop())
        if file.suffix == ".py" and file.is_file():
            left |= {*_imported_by(file)} - seen
    return sorted(filter(Path.is_file, seen))


class OwnFolderOnly:
    """The plugin. All tests below one folder of `tests` send the same files, because they share clients."""

    def __init__(self) -> None:
        self._place: Path | None = None

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        place = next((each for each in (item.path, *item.path.parents) if each.parent in PACKAGES), None)
        if place != self._place:
            self._place = place
            sources._files_of = self._files_of
            sources._edits += 1  # the next call collects the files again

    def _files_of(self, module: Path) -> list[Path]:
        if self._place is None or module not in PACKAGES:
            return _all_files_of(module)
        return [file for file in needed_by(self._place) if file.is_relative_to(module)]
