"""The modules, folders and package paths of the program whose functions run in this process.

A program that edits its modules has several versions, and calls of each may be pending. So `sys.modules` and
`sys.path` belong to one version at a time. `run/occupancy.py` says when the process may switch.

A program's modules follow the rules of a release (`release_finder.py`). Their code comes from a copy. All
their paths name the program's own folder if this machine has it.
"""

from __future__ import annotations

import hashlib
import io
import json
import logging
import os
import re
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path, PurePosixPath
from types import CodeType, ModuleType
from typing import Any
from weakref import WeakValueDictionary

from ray_sched.code import sources, variables
from ray_sched.code.import_log import working_directory
from ray_sched.code.namespaces import SentVariables, is_too_large
from ray_sched.code.sources import IMPORT_FOLDERS, MANIFEST, Manifest, Sources
from ray_sched.code.surroundings import ProcessSurroundings
from ray_sched.executor.code.initializer import Initializer
from ray_sched.executor.code.mirror import CheckChange, FunctionVariables, Mirror, SavedVariables
from ray_sched.executor.code.release_finder import ReleaseFinder
from ray_sched.executor.process.call_settings import CallSettings
from ray_sched.executor.process.process_settings import ProgramSettings
from ray_sched.journal.runtime_folder import make_again
from ray_sched.runtime import nesting
from ray_sched.serialization import cloudpickle_internals, own_modules, reference, unpickling
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.versions import PYTHON

logger = logging.getLogger(__name__)


class _Imports:
    """The imported modules of a program. Its versions share them as long as no module's files differ."""

    def __init__(self, contents: Mapping[str, object]) -> None:
        self.contents = {**contents}
        """For each top-level module: its origin, and the hashes of its files."""
        self.unsent: set[str] = set()
        """The program's top-level modules that its archive lacks, and that it has imported from this disk."""
        self.modules: dict[str, ModuleType] = {}
        """The program's modules, while another program has `sys.modules`."""
        self.folders: dict[str, str] = {}
        """For each imported module: the program's working directory at its import."""
        self.left_folders: set[str] = set()
        """The folders that a module has left with `os.chdir` during its import."""
        self.mirror = Mirror()
        self.was_active = False
        self.is_retired = False
        """Whether later versions must import the modules again: see `Mirror.would_split_state`."""

    def agrees_with(self, other: _Imports) -> bool:
        is_equal = all(self.contents.get(top, each) == each for top, each in other.contents.items())
        return is_equal and self.unsent.isdisjoint(other.contents)


class LoadedProgram:
    """One version of a client program: its files, environment variables and command line."""

    def __init__(self, files: Sources, folder: Path, settings: ProgramSettings) -> None:
        """Unpack the files into `folder`. Raises OSError."""
        self.folder = folder
        """Where the files are unpacked."""
        self.files = files
        self.unpack()
        self.surroundings = ProcessSurroundings.parse(files.surroundings)
        self.settings = settings
        self.manifest = Manifest(**json.loads((folder / MANIFEST).read_text()))
        listed = folder / IMPORT_FOLDERS
        self._import_folders: dict[str, str] = json.loads(listed.read_text()) if listed.exists() else {}
        self._return_folders: list[str] = []
        """One stack for all threads, so that the import that ends last restores the first folder."""
        self.tops = frozenset(self.manifest.origins)
        self.files = files._replace(has_modules=bool(self.tops))
        self.imports = _Imports(self._contents())
        self.copies = self._copies_by_original()
        """The copy of each file and folder in the top-level modules that this machine has."""
        self.originals = {copy: original for original, copy in self.copies.items()}

    def _contents(self) -> dict[str, list[object]]:
        contents: dict[str, list[object]] = {top: [origin] for top, origin in self.manifest.origins.items()}
        with zipfile.ZipFile(io.BytesIO(self.files.archive)) as archive:
            for name in archive.namelist():
                if name != MANIFEST and (top := re.split("[./]", name)[0]) in contents:
                    contents[top] += name, hashlib.sha256(archive.read(name)).digest()
        return contents

    def share_imports(self, others: Iterable[LoadedProgram]) -> None:
        """Use the modules that another version has imported, if there is one with the same files for them."""
        for other in others:
            imports = other.imports
            has_other_unsent = imports.unsent and other.manifest.path != self.manifest.path
            is_outdated = imports.is_retired or other.manifest.reloads != self.manifest.reloads
            if imports.was_active and not (is_outdated or has_other_unsent) and self._can_use(imports):
                imports.contents.update(self.imports.contents)
                self.imports = imports
                return

    def _can_use(self, imports: _Imports) -> bool:
        own = self._import_folders or dict.fromkeys(imports.folders, self.manifest.folder)
        has_same_folders = all(imports.folders.get(name, folder) == folder for name, folder in own.items())
        return has_same_folders and imports.agrees_with(self.imports)

    @contextmanager
    def importing(self, module: str) -> Iterator[None]:
        """Enter the folder in which the program has imported a module, if this machine has it."""
        self.imports.folders[module] = self._import_folders.get(module, self.manifest.folder)
        folder, before = self._import_folders.get(module), working_directory()
        # This module may rely on the `os.chdir` of one that it imports, which does not run again.
        if not folder or folder == before or folder in self.imports.left_folders:
            yield
            return
        self._return_folders.append(before)
        with suppress(OSError):
            os.chdir(folder)
        entered = working_directory()
        try:
            yield
        finally:
            if working_directory() != entered:
                self.imports.left_folders.add(folder)
            with suppress(OSError):
                os.chdir(self._return_folders.pop())

    def _copies_by_original(self) -> dict[str, str]:
        with zipfile.ZipFile(io.BytesIO(self.files.archive)) as archive:
            files = [PurePosixPath(name) for name in archive.namelist() if name != MANIFEST]
        names = {each for file in files for each in (file, *file.parents) if each.parts}
        tops = [name for name in names if len(name.parts) == 1]
        present = {top.name for top in tops if os.path.exists(self.original_of(top))}
        return {self.original_of(name): str(self.folder / name) for name in names if name.parts[0] in present}

    def original_of(self, name: PurePosixPath) -> str:
        """Return the path from which the program has taken a file or folder of its archive."""
        top = name.parts[0].partition(".")[0]
        return os.path.normpath(Path(self.manifest.origins.get(top, self.folder), name))

    def unpack(self) -> None:
        """Write the files that are missing: each may be removed at any time. Raises OSError."""
        with zipfile.ZipFile(io.BytesIO(self.files.archive)) as archive:
            missing = [name for name in archive.namelist() if not (self.folder / name).exists()]
            if not missing:
                return
            make_again(self.folder.parent.parent)
            self.folder.parent.mkdir(mode=0o700, exist_ok=True)
            # Other executors may read or write the same files meanwhile.
            with tempfile.TemporaryDirectory(dir=self.folder.parent) as draft:
                for name in missing:
                    written = Path(archive.extract(name, draft))
                    target = self.folder / written.relative_to(draft)
                    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                    if written.is_file():
                        written.replace(target)


class _ProgramFinder(ReleaseFinder):
    """Translates the paths of one program at a time. Only the files of its archive count as its project."""

    def __init__(self) -> None:
        super().__init__("", roots=(), present=(), installed=())
        self._program: LoadedProgram | None = None
        self._is_installed = False

    def switch(self, program: LoadedProgram | None) -> None:
        before, self._program = self._program, program if program is not None and program.tops else None
        if self._program is not None and not self._is_installed:
            self._is_installed = True
            self.install()
        for each in filter(None, (before, self._program)):  # Python remembers the finder of each folder
            for folder in [entry for entry in [*sys.path_importer_cache] if _has_folder(each, entry)]:
                sys.path_importer_cache.pop(folder, None)

    def copy_of(self, path: str) -> str | None:
        if (program := self._program) is None:
            return None
        named = os.path.abspath(path)
        if named == str(program.folder):
            return named
        copy = named if named in program.originals else program.copies.get(named)
        if copy is not None and not os.path.exists(copy):
            program.unpack()
        return copy

    def shown(self, copy: str) -> str:
        return copy if self._program is None else self._program.originals.get(copy, copy)


def _has_folder(program: LoadedProgram, entry: str) -> bool:
    """Return whether an entry of a search path is a folder of a program's package."""
    return (os.path.normpath(entry) if "/." in entry else entry.rstrip("/")) in program.copies


ProcessState = tuple[LoadedProgram | None, SavedVariables | None]


class LoadedPrograms:
    """Switches the process between the versions of its program.

    Only the thread that holds the executor's lock may use it.

    Args:
        folder: Where programs are unpacked, for all executors of this machine. It is in the runtime folder.
        fetch: Returns the archive that is stored under a name.
    """

    def __init__(self, folder: Path, fetch: Callable[[str], bytes], settings: CallSettings) -> None:
        self.current: LoadedProgram | None = None
        self.check_switch: Callable[[], None] = lambda: None
        """Raises CannotShareError unless the process may get another program."""
        self.check_variables: CheckChange = lambda is_costly: None
        """Raises CannotShareError unless variables may get other values."""
        self.warns_of_unsent = False
        """Whether to log imports from the program's own folders. A release must not change unnoticed."""
        self._folder = folder
        self._fetch = fetch
        self._known: WeakValueDictionary[tuple[object, ...], LoadedProgram] = WeakValueDictionary()
        """The programs of the loaded functions, by their files and surroundings, and by these with a run."""
        self._hidden: dict[str, ModuleType] = {}
        """Modules of this process that are hidden by the current program's modules of the same names."""
        self._searched: set[str] = set()
        """The top-level modules outside of its archive that the current program has tried to import."""
        self._settings = settings
        self.initializer = Initializer(settings.program)
        self._home = os.getcwd()
        self._path = sys.path.copy()
        self._finder = _ProgramFinder()
        sys.meta_path.insert(0, self)  # type: ignore[arg-type]
        sources.given = Sources("", b"")
        variables.set_on_executor = self._set_variables
        cloudpickle_internals.use_in_executor()
        own_modules.set_has_program(False)

    def of(self, value: cb.Value, sent: SentVariables | None = None) -> LoadedProgram | None:
        """Return the program of a function. Raises what `fetch` raises, and OSError if the disk is full."""
        if not value.program and not value.sources:
            return None
        sent = sent or SentVariables(value)
        digest = sources.digest_in(value.program) or hashlib.sha256(value.sources).hexdigest()[:16]
        origin = digest, value.surroundings
        if not sent.is_alone and (program := self._known.get((*origin, sent.run))):
            return program
        if self.current is not None and self.current.imports.mirror.would_split_state(sent):
            self.current.imports.is_retired = True
        if (program := self._known.get(origin)) is None or program.imports.is_retired:
            archive = value.sources or self._fetch(value.program)
            files = Sources(digest, archive, run=sent.run, surroundings=value.surroundings)
            program = LoadedProgram(files, self._folder / digest, self._settings.program)
            self._known[origin] = program
        if sent.has_script and not sent.is_alone:
            self._known[(*origin, sent.run)] = program
        return program

    def state(self, variables: FunctionVariables | None, depth: int) -> ProcessState:
        """Return the current program and a running function's variables, as `resume` takes them."""
        return self.current, None if variables is None else variables.mirror.save(variables, depth)

    def is_in(self, program: LoadedProgram | None, saved: SavedVariables | None) -> bool:
        """Return whether running calls would not notice `resume`."""
        return program is self.current and (saved is None or saved.function.mirror.has(saved))

    def enter(self, program: LoadedProgram | None) -> None:
        """Switch the process to a program; with None, to functions that come without one.

        Raises CannotShareError.
        """
        if program is not self.current:  # no system call for each call
            self.check_switch()
            self._settings.switch_version(partial(self._switch, program))
        self._settings.enter_program()

    def resume(self, program: LoadedProgram | None, saved: SavedVariables | None) -> None:
        """Return to an earlier `state`, without any check."""
        if program is not self.current:
            self._settings.switch_version(partial(self._switch, program))
        if saved is not None:
            saved.function.mirror.resume(saved)

    def _set_variables(self, variables: Mapping[str, bytes]) -> None:
        """Set the variables of an old job's argument. The thread of its call does not hold the lock."""
        if self.current is not None:
            mirror, message = self.current.imports.mirror, cb.Value()
            for name, stamp in variables.items():
                if not is_too_large(stamp):  # the function may have brought the value
                    message.variables.add(name=name, value=stamp)
            function = mirror.variables_for(SentVariables(message), is_alone=True)
            mirror.apply(function, max(nesting.depth_of_calls() - 1, 0), self.check_variables)

    def _switch(self, program: LoadedProgram | None) -> ProcessSurroundings | None:
        self._switch_modules(program)
        try:
            os.chdir(self._home if program is None else program.manifest.folder or self._home)
        except OSError:  # this machine does not have the program's folder
            os.chdir(self._home)
        return None if program is None else program.surroundings

    def _switch_modules(self, program: LoadedProgram | None) -> None:
        if self.current is not None:
            self._leave(self.current)
        self.current = program
        self._finder.switch(program)
        sys.path[:] = self._path
        unpickling.program_modules = frozenset()
        sources.given = Sources("", b"")
        own_modules.set_has_program(program is not None)
        if program is None:
            return
        if not program.imports.was_active:
            program.share_imports(reversed([*self._known.values()]))
        imports = program.imports
        imports.was_active = True
        self._hidden = _take(imports)
        sys.modules.update(imports.modules)
        for name in imports.contents.keys() & imports.modules.keys():
            own_modules.add(imports.modules[name])
        unpickling.program_modules = frozenset(imports.contents)
        sources.given = program.files
        sys.path[:] = [str(program.folder), *self._with_packages(program.manifest)]
        if reference.PACKAGE in program.tops:
            reference.restore()

    def _leave(self, program: LoadedProgram) -> None:
        searched, self._searched = self._searched, set()
        program.imports.unsent.update(filter(_is_own, [*searched]))
        program.imports.modules = _take(program.imports)
        sys.modules.update(self._hidden)
        for entry in sys.path:
            if not str(entry).startswith("/"):  # Python remembers which folder that was
                sys.path_importer_cache.pop(entry, None)

    def _with_packages(self, manifest: Manifest) -> list[str]:
        """Return the search path for packages, with the program's folders that exist on this machine."""
        if manifest.python != PYTHON:
            return self._path
        missing = [entry for entry in manifest.path if entry not in self._path and os.path.isdir(entry)]
        places = [index for index, entry in enumerate(self._path) if entry.endswith("-packages")]
        first = min(places, default=len(self._path))
        return self._path[:first] + missing + self._path[first:]

    def explain(self, error: BaseException) -> None:
        """Say in the error which folders were meant if a relative path was not found."""
        folder = "" if self.current is None else self.current.manifest.folder
        if (
            isinstance(error, FileNotFoundError)
            and isinstance(error.filename, str)
            and not os.path.isabs(error.filename)
            and folder
            and not os.path.isdir(folder)
        ):
            missing = f"the executor does not have the project folder {folder}"
            error.strerror = f"{error.strerror} in {self._home}, because {missing}"
            error.args = (error.errno, error.strerror)

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        """Find a module of the current program, as a finder of Python's import system."""
        program, top = self.current, name.partition(".")[0]
        if program is None or top not in program.tops:
            if program is not None and path is None and target is None:
                self._searched.add(name)
                if self.warns_of_unsent:
                    _warn_if_unsent(name, program)
            return None
        places = path or [str(program.folder)]
        spec = PathFinder.find_spec(name, places, target)
        if spec is None or spec.origin is None:  # without its `__init__.py`, a package has no origin
            program.unpack()
            for place in places:  # Python remembers what is missing
                sys.path_importer_cache.pop(place, None)
            spec = PathFinder.find_spec(name, places, target)
        if spec is not None and type(spec.loader) is SourceFileLoader:
            copy = Path(program.copies.get(spec.loader.path, spec.loader.path))
            if copy.is_relative_to(program.folder):  # a package may add other folders to its `__path__`
                original = program.original_of(PurePosixPath(copy.relative_to(program.folder)))
                spec.loader = _Loader(name, spec.loader.path, original, program)
        return spec


def _is_own(top: str) -> bool:
    """Return whether a top-level module is loaded, and not installed."""
    with suppress(Exception):  # it is missing, or its attributes run user code
        place = own_modules.place_of(sys.modules[top])
        return place is not None and not own_modules.is_installed(place)
    return False


def _warn_if_unsent(top: str, program: LoadedProgram) -> None:
    """Log a module of the program that its archive lacks, because no import statement names it."""
    if (spec := PathFinder.find_spec(top, program.manifest.path)) is None or spec.origin is None:
        return
    place = Path(next(iter(spec.submodule_search_locations or ()), spec.origin))
    if not own_modules.is_installed(place):
        logger.warning(
            "module %s was not sent with its function, so each new executor reads the current version of "
            "%s: name it in an import statement, or use `ray-sched deploy`",
            top,
            place,
        )


class _Loader(SourceFileLoader):
    """Loads a module of the program. Its tracebacks name the program's file, also on other machines."""

    def __init__(self, name: str, path: str, original: str, program: LoadedProgram) -> None:
        super().__init__(name, path)
        self._original = original
        self._program: LoadedProgram | None = program

    def get_code(self, fullname: str) -> CodeType | None:
        source = self.get_source(fullname) or ""  # the finder reads it from the copy
        return compile(source, self._original, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        if "." not in module.__name__:
            own_modules.add(module)
        program, self._program = self._program, None  # the module may outlive this version
        if program is None:
            return super().exec_module(module)
        with program.importing(self.name), program.settings.importing():
            return super().exec_module(module)


def _take(imports: _Imports) -> dict[str, ModuleType]:
    """Remove from `sys.modules` whatever has the name of a module of the program, and return it."""
    if not (tops := imports.contents.keys() | imports.unsent):
        return {}
    taken = {name: module for name, module in sys.modules.copy().items() if name.partition(".")[0] in tops}
    for name in taken:
        del sys.modules[name]
    own_modules.forget(imports.contents)
    return taken
