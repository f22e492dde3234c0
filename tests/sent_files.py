"""Limits the source files that a test's functions take to the executors.

A client sends the whole packages of its program, which here are `tests` and `benchmarks`. Each new executor
would unpack and hash their 800 files. So a test sends only its own folder, and the modules that this imports.
The programs that tests start are not affected, unless they call `send_only_folder_of`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from ray_sched.code import sources

ROOT = Path(__file__).parents[1]
PACKAGES = (ROOT / "tests", ROOT / "benchmarks")
_IMPORT = re.compile(r"(?:from|import) ((?:tests|benchmarks)[\w.]*)(?: import (\([^)]*\)|.*))?")
_all_files_of = sources._files_of
_place: Path | None = None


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


def send_only_folder_of(test_file: Path) -> None:
    """All tests below one folder of `tests` send the same files, because they share clients."""
    global _place
    place = next((each for each in (test_file, *test_file.parents) if each.parent in PACKAGES), None)
    if place != _place:
        _place = place
        sources._files_of = _files_of
        sources._edits += 1  # the next call collects the files again


def _files_of(module: Path) -> list[Path]:
    if _place is None or module not in PACKAGES:
        return _all_files_of(module)
    return [file for file in needed_by(_place) if file.is_relative_to(module)]
