"""The copy of a release's files on an executor's machine.

The executors of a release share one copy, and each holds a lock on it. The last one to leave removes it.

    HOME/ID/files/srv/shop/tasks.py    the file /srv/shop/tasks.py of the release with this id
    HOME/ID/complete                   exists when all files are written

A *piece* (a chunk of a file) comes from the project's folder or from the copy of another release if it is
there, and otherwise from the store. Copies share no files, because functions may write to them.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import logging
import os
import pkgutil
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import ray_sched
from ray_sched.code import sources
from ray_sched.errors import DeployError
from ray_sched.executor.code import release_finder
from ray_sched.executor.code.release_finder import SETTINGS_FILE, ReleaseFinder
from ray_sched.journal.runtime_folder import make_again
from ray_sched.releases import release_files
from ray_sched.releases.release_files import FilePiece, absolute
from ray_sched.serialization import own_modules, unpickling
from ray_sched.wire.apps_pb2 import ReleaseFiles
from ray_sched.wire.versions import PYTHON

log = logging.getLogger(__name__)

Fetch = Callable[[Sequence[bytes]], Mapping[bytes, bytes]]
"""Returns the pieces with these hashes, as far as the store has them."""


class ReleaseCopy:
    """The files of one release on this machine.

    Args:
        files: The release's list of files.
        home: The folder with all copies of a group. It is in the runtime folder.
        id: Identifies the release.
        fetch: Reads pieces from the store.
    """

    def __init__(self, files: ReleaseFiles, home: Path, id: str, fetch: Fetch) -> None:
        self._files = files
        self._home = Path(os.path.realpath(home))
        self._folder = self._home / id
        self._base = str(self._folder / "files")
        self._fetch = fetch
        self._held: int | None = None
        """The descriptor with this process's lock on the copy."""
        self._finder: ReleaseFinder | None = None

    # --- the files ---

    def make(self) -> None:
        """Write the files, unless another executor has done that. Raises DeployError, OSError."""
        make_again(self._home.parent)
        self._home.mkdir(mode=0o700, exist_ok=True)
        (self._home / ".gitignore").write_text("*\n")  # the runtime folder may be in a project
        with _locked(self._home):
            self._folder.mkdir(exist_ok=True)
            self._let_go()
            self._held = os.open(self._folder, os.O_RDONLY)
            fcntl.flock(self._held, fcntl.LOCK_SH)
        Path(self._base).mkdir(exist_ok=True)
        with _locked(Path(self._base)):
            if not (self._folder / "complete").exists():
                self._write()
                (self._folder / "complete").touch()

    def leave(self) -> None:
        """Remove the copy, unless another executor uses it."""
        self._let_go()
        self._remove([self._folder])

    def remove_others(self, needed: Collection[str]) -> None:
        """Remove the copies that killed executors have left. `needed` has the ids of running releases."""
        self._remove([each for each in self._home.glob("*") if each.is_dir() and each.name not in needed])

    def _let_go(self) -> None:
        if self._held is not None:
            os.close(self._held)
            self._held = None

    def _remove(self, copies: list[Path]) -> None:
        for copy in copies:
            with contextlib.suppress(OSError), _locked(self._home), _locked(copy, fcntl.LOCK_NB):
                (copy / "complete").unlink(missing_ok=True)
                shutil.rmtree(copy)

    def _write(self) -> None:
        files = self._files
        places = ["", *(f"{done.parent}/files" for done in self._home.glob("*/complete"))]
        for folder in (b"", *files.folders):
            os.makedirs(self._base + absolute(files, folder), exist_ok=True)
        missing: dict[bytes, list[FilePiece]] = defaultdict(list)
        for file in files.files:
            self._new_path(file.path).touch(0o777 if file.is_executable else 0o666)
            for piece in release_files.pieces_of(files, file):
                content = next(filter(None, (piece.read(place + piece.path) for place in places)), None)
                if content is None:
                    missing[piece.hash].append(piece)
                else:
                    self._write_piece(piece, content)
        for batch in release_files.batches(first for first, *_ in missing.values()):
            fetched = self._fetch([piece.hash for piece in batch])
            for first in batch:
                if not first.is_hash_of(fetched.get(first.hash, b"")):
                    raise DeployError(
                        f"the key-value store has lost {first.path!r}: remove the app, and deploy it again"
                    )
                for piece in missing[first.hash]:
                    self._write_piece(piece, fetched[first.hash])
        for link in files.links:
            path = self._new_path(link.path)
            path.symlink_to(os.path.relpath(self._base + absolute(files, link.target), path.parent))

    def _new_path(self, relative: bytes) -> Path:
        path = Path(self._base + absolute(self._files, relative))
        path.parent.mkdir(parents=True, exist_ok=True)
        path.unlink(missing_ok=True)  # a killed executor may have begun
        return path

    def _write_piece(self, piece: FilePiece, content: bytes) -> None:
        with open(self._base + piece.path, "r+b") as file:
            file.seek(piece.offset)
            file.write(content)

    # --- this process ---

    def enter(self) -> None:
        """Switch this process and its children to the release's files, permanently. Raises OSError.

        Call this after `make`, and after the release's variables are set.
        """
        settings = self._settings_of_finder()
        self._finder = finder = ReleaseFinder(**settings)
        finder.install()
        sys.path[:] = self._search_path(finder)
        os.chdir(folder := finder.shown(self._base + absolute(self._files)))
        inherited = os.environ.get("PYTHONPATH")
        os.environ["PYTHONPATH"] = os.pathsep.join(
            filter(None, [self._customize_children(settings), inherited])
        )

        def repair() -> None:  # the runtime folder may be removed at any time
            if self._held is not None and not os.path.exists(self._folder / "complete"):
                finder.repair = lambda: None  # writing may import modules
                try:
                    self.make()
                    self._customize_children(settings)
                    if folder.startswith(self._base):
                        os.chdir(folder)
                finally:
                    finder.repair = repair

        finder.repair = repair
        self._own_modules(finder)

    def hint(self, error: BaseException) -> str:
        """Return a further line for an error, if the release lacks a module that the project's folder has."""
        name = error.name if isinstance(error, ModuleNotFoundError) else None
        file = self._finder.left_out(name) if self._finder and name else None
        return f"\nThe release does not contain {file!r}: deploy with --dry-run to see why." if file else ""

    def _settings_of_finder(self) -> dict[str, Any]:
        files = self._files
        roots = [absolute(files, root) for root in files.roots]
        installed = [absolute(files, folder) for folder in files.environments]
        return {
            "base": self._base,
            "roots": roots,
            "present": [*filter(os.path.exists, roots)] if self._check_project_folder() else [],
            "installed": [*installed, os.path.dirname(ray_sched.__file__)],
        }

    def _search_path(self, finder: ReleaseFinder) -> list[str]:
        """Return the release's `sys.path`. The standard library comes first: the executor needs it."""
        files, library = self._files, os.path.dirname(os.__file__)
        standard = [entry for entry in sys.path if entry == library or entry.endswith("lib-dynload")]
        own = [finder.entry_for(absolute(files, entry)) for entry in files.path]
        packages = [*map(os.fsdecode, files.package_path)] if files.python == PYTHON else []
        further = [entry for entry in packages if entry not in sys.path and os.path.isdir(entry)]
        return [*dict.fromkeys([*standard, *own, *further, *sys.path])]

    def _check_project_folder(self) -> bool:
        """Return whether this machine has the project folder, and persist a positive answer.

        So later changes of the folder's files do not count.
        """
        folder = absolute(self._files)
        if not os.path.isdir(folder):
            return False
        seen = self._folder / f"has-folder-{os.stat(folder).st_ino}"
        if seen.exists() or release_files.has_folder(self._files):
            seen.touch()
            return True
        log.warning("folder=%s is not the one that was deployed: the release uses its own copy", folder)
        return False

    def _customize_children(self, finder_settings: dict[str, Any]) -> str:
        """Write the `sitecustomize` of child processes, and return its folder."""
        settings = json.dumps(finder_settings)
        folder = self._folder / f"python-{hashlib.sha256(settings.encode()).hexdigest()[:16]}"
        with _locked(Path(self._base)):
            if not (folder / "sitecustomize.py").exists():
                folder.mkdir(exist_ok=True)
                (folder / SETTINGS_FILE).write_text(settings)
                shutil.copyfile(release_finder.__file__, folder / "draft")
                (folder / "draft").rename(folder / "sitecustomize.py")
        return str(folder)

    def _own_modules(self, finder: ReleaseFinder) -> None:
        """Declare the release's modules as this process's own code, which nested calls send along."""
        folders = [self._base + absolute(self._files, entry) for entry in self._files.path]
        reserved = {"ray_sched", "__main__", *sys.stdlib_module_names}
        modules = {found.name for found in pkgutil.iter_modules(folders)} - reserved
        for name in [name for name in sys.modules if name.partition(".")[0] in modules]:
            del sys.modules[name]  # the executor has imported another module with this name
        namespaces = {file.parent.name for folder in folders for file in Path(folder).glob("*/*.py")}
        tops = frozenset(filter(str.isidentifier, modules | namespaces)) - reserved
        own_modules.copy_of = lambda place: Path(finder.copy_of(str(place)) or place)
        own_modules.set_has_program(True)
        unpickling.program_modules = tops
        sources.given = None
        sources.need(tops)


@contextlib.contextmanager
def _locked(folder: Path, flags: int = 0) -> Iterator[None]:
    with release_files.opened(str(folder)) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX | flags)
        yield
