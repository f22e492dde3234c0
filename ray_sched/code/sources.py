"""The source files of the program's own modules, which executors import.

They are sent once for each content, as a function that expires: a ZIP archive with the files and a
`Manifest`. `executor/code/program_modules.py` unpacks it.
"""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import io
import json
import os
import re
import select
import sys
import sysconfig
import time
import zipfile
from collections.abc import Iterable, Iterator, Set
from contextlib import suppress
from functools import lru_cache
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any, Final, NamedTuple

from ray_sched.basics.locks import new_lock
from ray_sched.code import notebook
from ray_sched.code.byte_code import UNKNOWN_MODULE, Import, uses_of
from ray_sched.code.import_log import import_of, working_directory
from ray_sched.core.catalog.registry import GENERATED_MARK, PROGRAM
from ray_sched.errors import BadMessageError
from ray_sched.serialization import own_modules
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.versions import PYTHON

MAX_OTHER_BYTES: Final = 10_000_000
"""The files of a package that are not Python are sent, too, up to this sum."""
SMALL_BYTES: Final = 1_000_000
"""Files up to this size, such as templates, are still sent if larger ones exceed that sum."""
MAX_BYTES: Final = 100_000_000
MAX_ARCHIVES: Final = 100


MANIFEST: Final = "manifest.json"
"""The name of the manifest in the archive. No module can have it, because a package is a folder."""
IMPORT_FOLDERS: Final = "import-folders.json"
"""The file with the result of `_import_folders`, if any."""


class Manifest(NamedTuple):
    """What executors need to know about a program."""

    folder: str
    """The working directory, to which relative paths refer."""
    origins: dict[str, str]
    """By top-level module: the folder from which the program imports it. See also `UNKNOWN_MODULE`."""
    path: list[str]
    """Where the program looks for modules, without the folders of Python and its environment."""
    python: str
    reloads: int = 0
    """How often the program has reloaded a module. Executors then import again, even without an edit."""


class Sources(NamedTuple):
    digest: str
    """The hash of the content, which is the end of the names under which the archive is stored."""
    archive: bytes
    has_modules: bool = False
    run: str = ""
    """On an executor: the `namespace` of the running function."""
    left_out: tuple[str, ...] = ()
    """The data files of the program's packages that the archive lacks."""
    surroundings: bytes = b""
    """On an executor: as in `Value`."""
    edited: frozenset[str] = frozenset()
    """The Python files that have changed since the program started. It may have loaded another version."""


def process_began() -> float:
    """Return when this process started, as `time.time` does; 0 if that is not known."""
    if hasattr(select, "epoll"):  # Linux
        with suppress(OSError):
            ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
            return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
    if sys.platform != "linux":
        with suppress(Exception):  # psutil may be missing
            return float(importlib.import_module("psutil").Process().create_time())
    return 0.0


_PYTHON: Final = tuple(
    {os.path.realpath(sysconfig.get_path(kind)) for kind in ("stdlib", "platstdlib", "purelib", "platlib")}
)
_AFTER_IMPORT: Final = re.compile(r"[\n;:][ \t\f]*(?=from[\s\\]+(\S+)|import\b((?:\\\n|[^\n;#])+))")
"""The module after `from`, or the modules after `import`, wherever a statement may start."""
given: Sources | None = None
"""On an executor: the files of the running function's program. Functions that it calls get them too."""
_RUN: Final = os.urandom(8).hex()
_PROCESS_BEGAN_NS: Final = int((process_began() + 0.01) * 1e9)  # Linux rounds the start down to 10 ms
_lock = new_lock()
_edits = 0
"""How often `_collect_if_edited` has found an edit."""
_namespace = 0
_collected: dict[Path, tuple[int, int]] = {}
"""The Python files of the latest archive, each with the time of its last change and its size."""
_needed: set[str] = set()
"""Top-level modules that are not loaded yet, but that functions import when they run."""
_latest: tuple[Any, Sources] | None = None
_archives: dict[str, bytes] = {}
"""The latest archives by digest. Functions that use them may have to be registered again."""


def version() -> tuple[Any, ...]:
    """Return a value that changes with the folder, the modules and the command line. Each call runs this."""
    if given is not None:
        return given.digest, given.run, given.surroundings
    return working_directory(), own_modules.find(), len(_needed), _edits, _namespace, *sys.argv


def start_namespace() -> None:
    """Note that the script has replaced code, so that its later calls need a new namespace on executors."""
    global _namespace
    _namespace += 1


def namespace() -> str:
    """Return the name of the script's namespace on executors: the run, a dot, and a number."""
    return f"{_RUN}.{_namespace}" if given is None else given.run


def current() -> Sources:
    """Return the present source files of the program. Raises BadMessageError if they are too large."""
    global _latest
    if given is not None:
        _archives[given.digest] = given.archive
        return given
    with _lock:
        known = (*version()[:4], *sys.argv)
        if _latest is None or _latest[0] != known:
            notebook.on_autoreload(_collect_if_edited)
            _latest = known, _collect(folder=known[0])
            _archives[_latest[1].digest] = _latest[1].archive
            if len(_archives) > MAX_ARCHIVES:
                del _archives[next(iter(_archives))]
        return _latest[1]


def _collect_if_edited() -> None:
    """Let `current` collect the source files again if one of them was edited."""
    global _edits
    with _lock:
        if given is None and any(_stamp_of(file) != stamp for file, stamp in _collected.items()):
            _edits += 1
            _collected.clear()


def _stamp_of(file: Path) -> tuple[int, int]:
    try:
        status = file.stat()
    except OSError:
        return 0, 0
    return max(status.st_mtime_ns, status.st_ctime_ns), status.st_size


def written_ns(module: str) -> int:
    """Return when the file of a loaded module has last changed."""
    return _stamp_of(Path(sys.modules[module].__file__ or ""))[0]


def message_of(name: str) -> cb.Function:
    """Return the message that stores an archive which `current` has returned."""
    archive = cb.Value(body=_archives[digest_in(name)], type=cb.BYTES).SerializeToString()
    return cb.Function(name=name, body=archive, expires=True)


def is_archive(name: str) -> bool:
    return name.startswith(PROGRAM)


def digest_in(name: str) -> str:
    """Return the digest in the name of an archive."""
    return name.rpartition(GENERATED_MARK)[2]


def need(names: Iterable[str]) -> None:
    """Note that a function imports these modules when it runs."""
    for name in names:
        top = name.partition(".")[0]
        if top in _needed or top in sys.modules:
            continue
        if _spec_of(top) is None:
            _needed.add(UNKNOWN_MODULE)
        elif _missing_place(top) is not None:
            _needed.add(top)


def place_of(top: str) -> Path | None:
    """Return the file or folder of a top-level module of the program; None if missing or installed."""
    if top == "__main__":  # the script's code is sent with its functions
        return None
    if (module := sys.modules.get(top)) is None:
        return _missing_place(top)
    return own_modules.place_of(module) if own_modules.is_own(top) else None


def may_be_own(name: str) -> bool:
    """Return whether a module, which need not be loaded or exist, would belong to the program."""
    top = name.partition(".")[0]
    return top.isidentifier() and place_of(top) is not None


def imports_of_unloaded(name: str) -> list[Import]:
    """Return what a module of the program imports, anywhere in its file. No code runs."""
    top, *parts = name.split(".")
    if (place := place_of(top)) is None:
        return []
    path = own_modules.copy_of(place).joinpath(*parts)
    with suppress(OSError, SyntaxError, ValueError, ImportError):  # it cannot be imported
        for file, package in (path / "__init__.py", name), (path.with_suffix(".py"), name.rpartition(".")[0]):
            if file.is_file():
                found = _imports_with_paths(file, _stamp_of(file))
                return [
                    Import(importlib.util.resolve_name(module, package), paths)
                    for module, paths in found
                    if package or not module.startswith(".")
                ]
    return []


@lru_cache(maxsize=10_000)
def _imports_with_paths(file: Path, stamp: tuple[int, int]) -> list[Import]:
    return uses_of(compile(file.read_bytes(), file, "exec", dont_inherit=True)).imports


def _spec_of(top: str) -> ModuleSpec | None:
    try:
        return importlib.util.find_spec(top)
    except (ImportError, ValueError):
        return None


def _missing_place(top: str) -> Path | None:
    """Like `place_of`, for a module that has not been imported."""
    spec = _spec_of(top)
    if spec is None or spec.origin in ("built-in", "frozen"):
        return None
    folders = [*(spec.submodule_search_locations or ())]
    place = Path(folders[0] if folders else spec.origin or "")
    return None if own_modules.is_installed(place) else place


def _collect(folder: str) -> Sources:
    main = getattr(sys.modules["__main__"], "__file__", None)
    tops = {*own_modules.tops(), *_needed, *(imports_in(Path(main)) if main else ())}
    files, origins, left_out = _files_of_modules(tops)
    if UNKNOWN_MODULE in tops and not origins:  # the next run must import it anew
        origins = {UNKNOWN_MODULE: folder}
    _collected.clear()
    _collected.update({file: _stamp_of(file) for file in files.values() if file.suffix == ".py"})
    is_release = own_modules.copy_of is not Path  # its files are new, but never change
    reloads = sum(import_of(name).reloads for name in sys.modules.copy() if name.partition(".")[0] in origins)
    manifest = Manifest(folder, origins, [*own_path()], PYTHON, reloads)
    packed = pack(manifest, files, None if is_release else _import_folders(manifest))
    edited = frozenset(
        name
        for name, file in files.items()
        if file in _collected and _collected[file][0] > _PROCESS_BEGAN_NS and not is_release
    )
    return packed._replace(left_out=tuple(sorted(left_out)), edited=edited)


def _import_folders(manifest: Manifest) -> dict[str, str]:
    """Return the working directory at each loaded module's import; nothing if all had the present one."""
    names = sorted(name for name in sys.modules.copy() if name.partition(".")[0] in manifest.origins)
    folders = {name: import_of(name).folder for name in names}
    return folders if {*folders.values()} != {manifest.folder} else {}


def _files_of_modules(tops: Iterable[str]) -> tuple[dict[str, Path], dict[str, str], list[str]]:
    """Return the files of these top-level modules and of those that they import.

    Also return `Manifest.origins` and `Sources.left_out`.
    """
    left_out: list[str] = []
    files: dict[str, Path] = {}
    origins: dict[str, str] = {}
    left, seen = {*tops}, set[str]()
    while left:
        seen.add(top := left.pop())
        if (place := place_of(top)) is None:
            continue
        origins[top] = str(place.parent)
        place = own_modules.copy_of(place)
        found = {f"{place.name}/{file.relative_to(place).as_posix()}": file for file in _files_of(place)}
        for name in _excess_data(found) if place.is_dir() else ():
            left_out.append(name)
            del found[name]
        files.update(found if place.is_dir() else {place.name: place})
        for file in found.values():
            left.update(imports_in(file, known=seen | left))
    return files, dict(sorted(origins.items())), left_out


def _files_of(place: Path) -> list[Path]:
    """Return the regular files of a module. Reading a FIFO would block, and a link may lead to nothing."""
    return [*filter(Path.is_file, own_modules.files_in(place))] if place.is_dir() else [place]


def _excess_data(files: dict[str, Path]) -> list[str]:
    """Return the names of a package's files that are not sent: see `MAX_OTHER_BYTES`."""
    sizes = {name: file.stat().st_size for name, file in files.items() if file.suffix != ".py"}
    for most in MAX_OTHER_BYTES, SMALL_BYTES:
        if sum(size for size in sizes.values() if size <= most) <= MAX_OTHER_BYTES:
            return [name for name, size in sizes.items() if size > most]
    return [*sizes]


def imports_in(file: Path, known: Set[str] = frozenset()) -> frozenset[str]:
    """Return the top-level modules that a source file imports, anywhere in it, besides the known ones."""
    with suppress(OSError, SyntaxError, ValueError):  # it cannot be imported
        if file.suffix == ".py" and _possible_imports(file, stamp := _stamp_of(file)) - known:
            return _imports_of(file, stamp) - known
    return frozenset()


@lru_cache(maxsize=10_000)
def _possible_imports(file: Path, stamp: tuple[int, int]) -> frozenset[str]:
    """Also finds what only looks like an import, as in a string. But it is far faster than parsing."""
    lists = _AFTER_IMPORT.findall("\n" + file.read_text("utf-8-sig", "replace"))
    return frozenset(re.findall(r"(?:^|,)[\s\\]*([^\s\\.,]+)", ",".join(map("".join, lists))))


@lru_cache(maxsize=10_000)
def _imports_of(file: Path, stamp: tuple[int, int]) -> frozenset[str]:
    return frozenset(name.partition(".")[0] for name in _imported(ast.parse(file.read_bytes())))


def _imported(tree: ast.AST) -> Iterator[str]:
    left = [tree]
    while left:
        node = left.pop()
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level and node.module:
            yield node.module
        elif not isinstance(node, ast.expr):  # most nodes are in expressions, which hold no statements
            left += ast.iter_child_nodes(node)


def own_path() -> Iterator[str]:
    """Yield the entries of `Manifest.path`."""
    entries = sys.path if working_directory() else [*filter(os.path.isabs, sys.path)]
    for entry in dict.fromkeys(os.path.abspath(entry) for entry in entries):
        if os.path.isdir(entry) and not os.path.realpath(entry).startswith(_PYTHON):
            yield entry


def pack(manifest: Manifest, files: dict[str, Path], import_folders: dict[str, str] | None = None) -> Sources:
    """Return the archive of files, given by their names in it. Raises BadMessageError, OSError."""
    buffer, digest = io.BytesIO(), hashlib.sha256()
    with zipfile.ZipFile(buffer, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        # Two scripts are two programs, also if they have the same modules.
        archive.comment = os.fsencode(
            os.path.basename(getattr(sys.modules["__main__"], "__file__", None) or "")
        )
        digest.update(archive.comment)
        for name, content in [
            (MANIFEST, json.dumps(manifest._asdict()).encode()),
            *([(IMPORT_FOLDERS, json.dumps(import_folders).encode())] if import_folders else []),
            *((name, files[name].read_bytes()) for name in sorted(files)),
        ]:
            digest.update(b"%d %d " % (len(name), len(content)) + name.encode() + content)
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED, 1)
            if buffer.tell() > MAX_BYTES:
                raise BadMessageError(
                    f"the program's own modules take more than {MAX_BYTES / 1e6:,.0f} MB: install large "
                    "packages where the executors run"
                )
    return Sources(digest.hexdigest()[:16], buffer.getvalue(), bool(manifest.origins))
