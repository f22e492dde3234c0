"""Which modules belong to the program, and which ones are installed?

Executors import installed modules. The program's own ones are sent to them as source files (see
`code/sources.py`). A module is installed if it lies where Python or a package manager puts packages, or if
it is compiled, since then there is no source to send. All others are the program's own: modules beside the
script, packages in the working directory or on `PYTHONPATH`, and projects that are installed as editable.
"""

from __future__ import annotations

import functools
import os
import re
import sys
import sysconfig
from collections.abc import Callable, Iterable
from importlib.machinery import EXTENSION_SUFFIXES, SOURCE_SUFFIXES
from operator import attrgetter, is_
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import cloudpickle

_STANDARD: Final = tuple(
    {os.path.realpath(sysconfig.get_path(kind)) + os.sep for kind in ("stdlib", "platstdlib")}
)
_is_package_folder: Final = re.compile(r"[/\\](site|dist)-packages([/\\]|$)|\.(egg|zip|whl)([/\\]|$)").search
MOST_FILES: Final = 20_000
_checked: set[str] = {"ray_sched", "__main__", "__mp_main__"}
"""The top-level modules that `find` has looked at."""
_own: tuple[list[str], list[ModuleType], list[Any]] = [], [], []
"""The program's loaded modules: their names, the modules, and the specs from which they were loaded."""
_spec_of: Final = attrgetter("__spec__")
_count = -1
"""The size of `sys.modules` at the latest `find`."""
_version = 0
_tops: set[str] = set()
"""The program's top-level modules, besides those that it has registered with cloudpickle."""
_found: set[str] = set()
"""The top-level modules that `find` has added."""
_has_program = True
copy_of: Callable[[Path], Path] = Path
"""Returns where the files of a module are. The executor of an app has them in the copy of its release."""


def is_own(name: str) -> bool:
    """Return whether a module belongs to the program, as `find` has last seen it."""
    top = name.partition(".")[0]
    return top in ("", "__main__") or top in _tops or top in cloudpickle.list_registry_pickle_by_value()


def tops() -> list[str]:
    """Return the top-level modules that belong to the program, without `__main__`."""
    return sorted(_tops | cloudpickle.list_registry_pickle_by_value())


def find() -> int:
    """Look for modules that were loaded or reloaded. Return a number that changes if there are any."""
    global _count, _own, _version
    names, modules, specs = _own
    # Each call runs this, and a project may have hundreds of modules. So there is no loop in Python.
    is_each_loaded = len(sys.modules) == _count and [*map(sys.modules.get, names)] == modules
    if is_each_loaded and all(map(is_, map(_spec_of, modules), specs)):
        return _version
    # Threads may run this at the same time. So each result is published only when its work is done.
    loaded = list(sys.modules.items())
    for name, module in loaded:
        if _has_program and "." not in name and name not in _checked:
            if isinstance(module, ModuleType) and (place := place_of(module)) and not is_installed(place):
                add(module)
                _found.add(name)
            _checked.add(name)
    own = {
        name: module
        for name, module in loaded
        if name != "__main__" and is_own(name) and isinstance(module, ModuleType)
    }
    new_specs = [getattr(module, "__spec__", None) for module in own.values()]
    if [*map(id, new_specs)] != [*map(id, _own[2])]:  # equal specs can be new ones
        _version += 1
    _own = [*own], [*own.values()], new_specs
    _count = len(loaded)
    return _version


def set_has_program(has_program: bool) -> None:
    """Say whether a program's modules are in this process.

    An executor has none while it runs functions of Cloudburst clients. These expect that whatever it can
    import is pickled by name, so `find` counts no module as the program's own then.
    """
    global _count, _has_program
    if has_program != _has_program:
        _has_program, _count = has_program, -1
        forget(_found)
        _checked.difference_update(_found)
        _found.clear()


def add(module: ModuleType) -> None:
    """Count a top-level module as the program's own."""
    _tops.add(module.__name__)


def forget(names: Iterable[str]) -> None:
    """Undo `add` for the top-level modules with these names."""
    forgotten = set(names)
    _tops.difference_update(forgotten)
    for name in cloudpickle.list_registry_pickle_by_value() & forgotten:  # the program has registered it
        cloudpickle.unregister_pickle_by_value(ModuleType(name))


def place_of(module: ModuleType) -> Path | None:
    """Return a top-level module's file, or its folder if it is a package; None if it has neither."""
    folders = [*(getattr(module, "__path__", None) or ())]
    file = getattr(module, "__file__", None)
    place = folders[0] if folders else file
    return Path(place) if isinstance(place, str) else None


@functools.cache
def is_installed(place: Path) -> bool:
    """Return whether this file or package folder of a top-level module counts as installed."""
    place = copy_of(place)
    return is_from_installer(place) or is_compiled(Path(os.path.realpath(place)))


def is_from_installer(place: Path) -> bool:
    """Return whether this file or package folder of a top-level module was installed."""
    real = os.path.realpath(place)
    return (
        real.startswith(_STANDARD)
        or _is_package_folder(str(place)) is not None
        or _is_package_folder(real) is not None
        or not os.path.exists(real)  # for example, in an archive
        or _has_record(place)
    )


def _has_record(place: Path) -> bool:
    """Return whether a package manager has put the module into this folder (`pip install --target`)."""
    listed = re.compile(rf"^{re.escape(place.name)}(/|,)", re.MULTILINE).search
    return any(listed(file.read_text(errors="replace")) for file in place.parent.glob("*.dist-info/RECORD"))


def is_compiled(place: Path) -> bool:
    if place.is_file():
        return not place.name.endswith(tuple(SOURCE_SUFFIXES))
    return any(file.name.endswith(tuple(EXTENSION_SUFFIXES)) for file in files_in(place))


def files_in(package: Path) -> list[Path]:
    """Return the files of a package, without those that are generated, hidden, or an environment's.

    Of a folder with very many files, return the first ones, and those of all its packages.
    """
    found: list[Path] = []
    for folder, folders, names in os.walk(package):
        if "pyvenv.cfg" in names or (len(found) > MOST_FILES and "__init__.py" not in names):
            folders.clear()
            continue
        folders[:] = sorted(
            name
            for name in folders
            if not name.startswith(".") and name not in ("__pycache__", "node_modules")
        )
        found += [Path(folder, name) for name in sorted(names) if not name.startswith(".")]
    return found
