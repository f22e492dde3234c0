"""Imports Ray without its packages for TPUs, usage statistics, tables, progress bars and file locks.

A group has a dozen processes that import Ray. These packages and the garbage collector take a third of that
time, and 7 MB in each process.

Python runs a module of this name at its start (see the module `site`). So this one also reaches the processes
that Ray starts. They may have another Python environment, so it imports only the standard library and Ray.
Afterwards the process has its usual search path and `PYTHONPATH`.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import importlib.util
import os
import sys
from collections.abc import Iterator
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, Final

POSTPONED: Final = {"filelock": (), "requests": (), "tqdm": ("auto",), "wcwidth": (), "yaml": ()}
"""The packages, each with the submodules that Ray imports."""
_FOLDER: Final = os.path.dirname(__file__)
_SEARCH_PATH: Final = "PYTHONPATH"


def hook_variables() -> dict[str, str]:
    """Return the environment variables with which a new Python process runs this module."""
    own = os.environ.get(_SEARCH_PATH)
    return {_SEARCH_PATH: _FOLDER + os.pathsep + own if own else _FOLDER}


def import_ray() -> None:
    """Import Ray. Each package of `POSTPONED` is a proxy until one of its attributes is used."""
    for package, submodules in POSTPONED.items():
        if package not in sys.modules and (spec := importlib.util.find_spec(package)) is not None:
            sys.modules[package] = proxy = _ModuleProxy(spec)
            for name in submodules:
                vars(proxy)[name] = _ModuleProxy(ModuleSpec(f"{package}.{name}", None))
                sys.modules[f"{package}.{name}"] = vars(proxy)[name]
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        with _lazy_file_locks():
            importlib.import_module("ray")
    finally:
        gc.freeze()
        if was_collecting:
            gc.enable()


@contextlib.contextmanager
def _lazy_file_locks() -> Iterator[None]:
    """Let `from filelock import FileLock` give a factory within the block. Ray only calls that name."""
    proxy = sys.modules.get("filelock")
    if isinstance(proxy, _ModuleProxy):

        def create(*args: Any, **keywords: Any) -> Any:
            return proxy._module().FileLock(*args, **keywords)

        # `from` reads `__path__`, too.
        vars(proxy).update(
            FileLock=create, __path__=proxy.__spec__ and proxy.__spec__.submodule_search_locations
        )
    try:
        yield
    finally:
        _remove_proxies_of("filelock")


def remove_proxies() -> None:
    """Let further imports get the real packages. Ray imports some of its modules only when it connects."""
    for package in POSTPONED:
        _remove_proxies_of(package)


def _remove_proxies_of(package: str) -> None:
    for name in (package, *(f"{package}.{submodule}" for submodule in POSTPONED[package])):
        if type(sys.modules.get(name)).__name__ == _ModuleProxy.__name__:  # this module has two names
            sys.modules.pop(name, None)


class _ModuleProxy(ModuleType):
    def __init__(self, spec: ModuleSpec) -> None:
        super().__init__(spec.name)
        super().__setattr__("__spec__", spec)

    def _module(self) -> ModuleType:
        _remove_proxies_of(self.__name__.partition(".")[0])
        return importlib.import_module(self.__name__)

    def __getattr__(self, name: str) -> Any:
        if name == "__file__":  # `inspect` asks all modules for it
            return self.__spec__ and self.__spec__.origin
        module = self._module()
        if name == "__all__" and not hasattr(module, name):  # `import *` would read the proxy's `__dict__`
            return [each for each in vars(module) if not each.startswith("_")]
        return getattr(module, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._module(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._module(), name)

    def __dir__(self) -> list[str]:
        return dir(self._module())

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)


def _restore_search_path() -> None:
    sys.path.remove(_FOLDER)
    others = [each for each in os.environ.pop(_SEARCH_PATH).split(os.pathsep) if each != _FOLDER]
    if others:
        os.environ[_SEARCH_PATH] = os.pathsep.join(others)


def _run_hidden_module() -> None:
    """Run the `sitecustomize` of the user or the distribution, if there is one."""
    this = sys.modules.pop(__name__)
    try:
        if importlib.util.find_spec(__name__) is not None:
            importlib.import_module(__name__)
    finally:
        sys.modules.setdefault(__name__, this)


if __name__ == "sitecustomize":
    _restore_search_path()
    _run_hidden_module()
    with contextlib.suppress(ImportError):  # Ray also runs the tools of GPUs, with the system's Python
        import_ray()
