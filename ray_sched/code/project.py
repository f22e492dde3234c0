"""The source files of a project, for a release. Nothing of the project is imported here.

Frameworks name modules in strings, as Django does with its settings and apps. So a release has all modules
and packages beside those that it names, and the program's own ones that these import from elsewhere.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import PathFinder
from pathlib import Path

from ray_sched.code import sources
from ray_sched.errors import BadMessageError
from ray_sched.serialization import own_modules


def pack(folder: Path, modules: Iterable[str], hints: Iterable[str] = ()) -> bytes:
    """Return the archive of the project in a folder, as `sources.py` describes it.

    `hints` are texts that may name further modules. Raises BadMessageError.
    """
    if not folder.is_dir():
        raise BadMessageError(f"the project's folder {str(folder)!r} does not exist")

    def place_of(top: str) -> Path | None:
        return _place_of(top, folder)

    tops = {name.partition(".")[0] for name in modules}
    roots = {place.parent for place in map(place_of, tops) if place is not None}
    tops.update(name for root in roots for name in _modules_in(root))
    tops.update(top for hint in hints if (top := hint.partition(".")[0]).isidentifier())
    try:
        files, origins = sources.files_of_modules(tops, place_of)
        # Without these, a module that the release lacks would be imported from the working copy.
        copied = {str(folder), *origins.values()}
        path = [entry for entry in sources.own_path() if entry not in copied]
        python = "{}.{}".format(*sys.version_info)
        return sources.pack(sources.Manifest(str(folder), origins, path, python), files).archive
    except OSError as error:
        raise BadMessageError(f"a file of the project cannot be read: {error}") from error


def _place_of(top: str, folder: Path) -> Path | None:
    """Return the file or folder from which Python imports one of the project's top-level modules."""
    if top in ("ray_sched", "__main__") or top in sys.stdlib_module_names:
        return None
    sys.path_importer_cache.pop(str(folder), None)  # it has the folder's earlier content
    spec = PathFinder.find_spec(top, [str(folder), *map(os.path.abspath, sys.path)])
    if spec is None:  # an editable installation may have a finder of its own
        return sources.place_of(top)
    place = Path(next(iter(spec.submodule_search_locations or ()), spec.origin or ""))
    return None if own_modules.is_installed(place) else place


def _modules_in(root: Path) -> Iterator[str]:
    for entry in root.iterdir():
        if entry.suffix == ".py" and entry.stem.isidentifier() and entry.is_file():
            yield entry.stem
        elif entry.name.isidentifier() and entry.name != "node_modules" and _has_python(entry):
            yield entry.name


def _has_python(folder: Path) -> bool:
    return any(file.suffix == ".py" for file in own_modules.files_in(folder))
