"""Makes a process take all modules of a project from the copy of a release.

The copy mirrors absolute paths: the file `/srv/shop/tasks.py` is `BASE/srv/shop/tasks.py` there.

1. A path hook serves each folder of the project, however it got into `sys.path` or a `__path__`.
2. Python's own loaders read code from the copy. So `spec_from_file_location` and the finders of editable
   installations get the release, too.
3. A module's paths name the project's folder if this machine has it, and otherwise the copy.
4. `importlib.resources` reads from the copy.

This file is also the `sitecustomize` of the Python processes that a function starts. So it imports only the
standard library.
"""

from __future__ import annotations

import importlib.util
import io
import json
import linecache
import os
import sys
import zipimport
from collections.abc import Callable, Sequence
from importlib.machinery import (
    BYTECODE_SUFFIXES,
    EXTENSION_SUFFIXES,
    SOURCE_SUFFIXES,
    ExtensionFileLoader,
    FileFinder,
    ModuleSpec,
    PathFinder,
    SourceFileLoader,
    SourcelessFileLoader,
)
from types import CodeType, ModuleType
from typing import Any

SETTINGS_FILE = "finder.json"
"""The arguments of `ReleaseFinder`, beside the `sitecustomize` of child processes."""
_LOADERS = (
    (ExtensionFileLoader, EXTENSION_SUFFIXES),
    (SourceFileLoader, SOURCE_SUFFIXES),
    (SourcelessFileLoader, BYTECODE_SUFFIXES),
)
_STANDARD = os.path.dirname(os.__file__)


class ReleaseFinder:
    """Translates between the paths of a project and those of its copy. All paths are absolute.

    Args:
        base: The folder of the copy.
        roots: The files and folders of the project.
        present: The roots that this machine has.
        installed: The folders whose modules are no part of the project, even if they are below a root.
    """

    def __init__(
        self, base: str, roots: Sequence[str], present: Sequence[str], installed: Sequence[str]
    ) -> None:
        self.repair: Callable[[], None] = lambda: None
        """Writes the copy again if it was removed."""
        self._base = base
        self._roots = roots
        self._present = present
        self._places = sorted({*roots, *installed, _STANDARD}, key=len, reverse=True)

    # --- paths ---

    def copy_of(self, path: str) -> str | None:
        """Return the place of a path in the copy, which may not exist; None if it is not the project's."""
        named = os.path.abspath(path)
        if _is_within(named, self._base):
            return named
        if any(_is_within(named, place) for place in self._roots) and not self._is_projects(named):
            return None
        copies = [self._base + each for each in (named, os.path.realpath(path)) if self._is_projects(each)]
        if copies:
            self.repair()
        return next(filter(os.path.exists, copies), copies[0] if copies else None)

    def shown(self, copy: str) -> str:
        """Return the path that modules show for a place in the copy."""
        original = copy[len(self._base) :]
        return original if any(_is_within(original, root) for root in self._present) else copy

    def entry_for(self, folder: str) -> str:
        """Return the entry of `sys.path` for a folder."""
        copy = self.copy_of(folder)
        return folder if copy is None else self.shown(copy)

    def _is_projects(self, path: str) -> bool:
        place = next((each for each in self._places if _is_within(path, each)), None)
        if place is None or place not in self._roots:
            return False
        return {"site-packages", "dist-packages"}.isdisjoint(path[len(place) :].split(os.sep))

    # --- the import system ---

    def install(self) -> None:
        """Change the import system of this process, for good."""
        sys.path_hooks.insert(0, self._finder_of)
        sys.path_importer_cache.clear()
        self._redirect_loaders()
        if sys.version_info >= (3, 10):  # noqa: UP036 (a child process may have an older Python)
            self._redirect_resources()

    def _finder_of(self, entry: str) -> Any:
        """Return the finder for an entry of a search path, as a path hook."""
        copy = self.copy_of(entry)
        if copy is not None:
            if not os.path.exists(copy) and not os.path.exists(entry):  # it may be a key for another hook
                raise ImportError("no such folder", path=entry)
            try:
                return zipimport.zipimporter(copy)
            except ImportError:
                if os.path.isfile(copy) or copy.endswith(".py"):  # Python asks whether a script is a folder
                    raise
                return _CopyFinder(self, copy)
        real = os.path.realpath(entry)
        if any(os.path.dirname(root) == real for root in self._roots):
            return _ParentFinder(self, entry, self._base + real)
        raise ImportError("not a folder of the project", path=entry)

    def _file_for(self, name: str, path: str) -> str | None:
        """Return the file in the copy from which a module is loaded; None if it is not the project's."""
        copy = self.copy_of(path)
        if copy is not None and not os.path.exists(copy):
            self.repair()
            if not os.path.exists(copy):
                raise ModuleNotFoundError(f"the release does not contain {path}", name=name, path=path)
        return copy

    def _redirect_loaders(self) -> None:
        get_code, get_source = SourceFileLoader.get_code, SourceFileLoader.get_source
        get_byte_code, create_module = SourcelessFileLoader.get_code, ExtensionFileLoader.create_module
        open_code = io.open_code

        def source(loader: SourceFileLoader, name: str) -> str | None:
            copy = self._file_for(name, loader.path)
            return get_source(loader if copy is None else SourceFileLoader(name, copy), name)

        def code(loader: SourceFileLoader, name: str) -> CodeType | None:
            copy = self._file_for(name, loader.path)
            if copy is None:
                return get_code(loader, name)
            with open(copy, "rb") as file:
                content = file.read()
            compiled = loader.source_to_code(content, loader.path)
            # Tracebacks and `inspect` would read the working copy. An entry without a time stays valid.
            lines = io.StringIO(importlib.util.decode_source(content)).readlines()
            linecache.cache[loader.path] = len(content), None, lines, loader.path
            return compiled

        def byte_code(loader: SourcelessFileLoader, name: str) -> CodeType | None:
            copy = self._file_for(name, loader.path)
            return get_byte_code(loader if copy is None else SourcelessFileLoader(name, copy), name)

        def extension(loader: ExtensionFileLoader, spec: ModuleSpec) -> ModuleType:
            copy = self._file_for(spec.name, loader.path)
            if copy is None:
                return create_module(loader, spec)
            shown, spec.origin = spec.origin, copy
            try:
                module = create_module(loader, spec)
            finally:
                spec.origin = shown
            module.__file__ = shown
            return module

        def script(path: str) -> Any:  # for `runpy.run_path`
            return open_code(self.copy_of(path) or path)

        SourceFileLoader.get_source = source  # type: ignore[method-assign, assignment]
        SourceFileLoader.get_code = code  # type: ignore[method-assign, assignment]
        SourcelessFileLoader.get_code = byte_code  # type: ignore[method-assign, assignment]
        ExtensionFileLoader.create_module = extension  # type: ignore[method-assign, assignment]
        io.open_code = script

    def _redirect_resources(self) -> None:
        namespace_loader: Any = sys.modules["_frozen_importlib_external"]._NamespaceLoader
        of_file, of_namespace = SourceFileLoader.get_resource_reader, namespace_loader.get_resource_reader

        def file_reader(loader: Any, name: str) -> Any:
            copy = self.copy_of(loader.path)
            return of_file(loader if copy is None else SourceFileLoader(loader.name, copy), name)

        def namespace_reader(loader: Any, name: str) -> Any:
            in_copy = object.__new__(namespace_loader)
            in_copy._path = _NamespacePath(self.copy_of(folder) or folder for folder in loader._path)
            return of_namespace(in_copy, name)

        for loader, _ in _LOADERS:
            loader.get_resource_reader = file_reader  # type: ignore[method-assign, assignment]
        namespace_loader.get_resource_reader = namespace_reader

    def left_out(self, module: str) -> str | None:
        """Return the file of a module that is missing in the release, but exists in the project's folder."""
        parent = module.rpartition(".")[0]
        for entry in getattr(sys.modules.get(parent), "__path__", ()) if parent else sys.path:
            if self.copy_of(entry) and (spec := FileFinder(entry, *_LOADERS).find_spec(module)):
                return spec.origin or os.path.join(entry, module.rpartition(".")[2])
        return None


class _CopyFinder(FileFinder):
    """Finds modules in a folder of the copy. As a `FileFinder`, it lets `pkgutil` list them."""

    def __init__(self, release: ReleaseFinder, copy: str) -> None:
        super().__init__(copy, *_LOADERS)
        self._release = release

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        self._release.repair()
        found, shown = super().find_spec(fullname, target), self._release.shown
        if found is None:
            return None
        folders = found.submodule_search_locations and [*map(shown, found.submodule_search_locations)]
        if found.origin is None:  # a part of a namespace package
            found.submodule_search_locations = folders
            return found
        file = shown(found.origin)
        loader = type(found.loader)(fullname, file)  # type: ignore[call-arg, misc]
        return importlib.util.spec_from_file_location(
            fullname, file, loader=loader, submodule_search_locations=folders
        )


class _ParentFinder(FileFinder):
    """Finds modules in a folder that is no part of the project, but contains one of its roots."""

    def __init__(self, release: ReleaseFinder, folder: str, copy: str) -> None:
        super().__init__(folder, *_LOADERS)
        self._in_copy = _CopyFinder(release, copy)

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        return self._in_copy.find_spec(fullname, target) or super().find_spec(fullname, target)


class _ScriptLoader(SourceFileLoader):
    """Runs `python SCRIPT` from the copy.

    Python reads a script without a loader. But if a path hook takes the script, Python treats it as a folder,
    and asks the hook's result for the module `__main__`.
    """

    def hook(self, entry: str) -> _ScriptLoader:
        if os.path.abspath(entry) != self.path:
            raise ImportError("not the script", path=entry)
        return self

    def find_spec(self, fullname: str, target: ModuleType | None = None) -> ModuleSpec | None:
        if fullname != self.name:
            return None
        return importlib.util.spec_from_file_location(fullname, self.path, loader=self)

    def get_code(self, fullname: str) -> CodeType:
        return compile("exec(__loader__.as_script(globals()))", "<script>", "exec")

    def as_script(self, names: dict[str, Any]) -> CodeType | None:
        """Give the process the state in which a script begins, and return the script's code."""
        sys.path_hooks.remove(self.hook)  # type: ignore[arg-type]
        sys.path_importer_cache.clear()
        sys.path[0] = os.path.dirname(os.path.realpath(self.path))
        loader = SourceFileLoader(self.name, self.path)
        names.update(__spec__=None, __package__=None, __cached__=None, __loader__=loader)
        return loader.get_code(self.name)


class _NamespacePath(list):  # type: ignore[type-arg]
    """The folders of a namespace package. `importlib.resources` checks the name of this class."""

    def __repr__(self) -> str:
        return f"_NamespacePath({[*self]})"


def _is_within(path: str, folder: str) -> bool:
    return path == folder or path.startswith(folder.rstrip(os.sep) + os.sep)


def _customize_child() -> None:
    """Install the finder of the parent process, and run the `sitecustomize` that this one hides."""
    folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != folder]
    with open(os.path.join(folder, SETTINGS_FILE)) as file:
        finder = ReleaseFinder(**json.load(file))
    finder.install()
    script = os.path.abspath(sys.argv[0])
    if os.path.isfile(copy := finder.copy_of(script) or "") and not copy.endswith((".zip", ".pyz", ".pyc")):
        sys.path_hooks.insert(0, _ScriptLoader("__main__", script).hook)  # type: ignore[arg-type]
    hidden = PathFinder.find_spec(__name__)
    if hidden is not None and hidden.loader is not None:
        sys.modules[__name__] = module = importlib.util.module_from_spec(hidden)
        hidden.loader.exec_module(module)


if __name__ == "sitecustomize":
    _customize_child()
