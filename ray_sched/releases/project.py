"""Chooses the files of a project for a release. Nothing of the project is imported here.

Frameworks find code through strings and `sys.path`, so a guess from imports would be wrong somewhere.

1. The project is its folder, less what git would ignore. It has every file that git tracks, also in
   submodules.
2. Ignored code is sent if it lies beside other code: a module, or the modules of a package.
3. A link stays a link. If its target is outside of the folder, the target is sent, too. Ignored data in
   the folder is not, because it may be private. `Project.broken_links` names its links.
4. The user's own modules in other folders are sent if the project imports them.
5. Secret keys and tokens of ray_sched are never sent, unless they are written into code (`secret_files.py`).
   Other secrets, and databases that git does not track, are sent only if `--include` names the file.
6. Whatever is left out has a reason in `Project.left_out`.
"""

from __future__ import annotations

import heapq
import importlib
import importlib.util
import os
import sys
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Final, NamedTuple

from ray_sched.code import sources
from ray_sched.config.sizes import size_text
from ray_sched.errors import InvalidArgumentError
from ray_sched.kvs.sqlite_connections import SUFFIXES
from ray_sched.kvs.store_file import APPLICATION_ID
from ray_sched.releases import secret_files
from ray_sched.releases.ignore_rules import GitError, IgnoreRules, PathPattern
from ray_sched.serialization import own_modules
from ray_sched.wire.apps_pb2 import ReleaseSettings

MAX_BYTES: Final = 2_000_000_000
"""The largest release."""
CODE_SUFFIXES: Final = (".py", ".so", ".pyd")
INSTALLED: Final = "installed packages"
_NEVER: Final = {
    **dict.fromkeys((".git", ".hg", ".svn"), "version control"),
    **dict.fromkeys(("site-packages", "dist-packages"), INSTALLED),
    "__pycache__": "Python's cache",
}
"""The names that no release has, with their reasons."""


@dataclass
class Project:
    """What a release gets. All paths are absolute, and only their last part can be a link."""

    folder: str
    roots: list[str]
    """The project's folder, and the files and folders outside of it from which the release has files."""
    files: dict[str, int] = field(default_factory=dict)
    """The size of each file."""
    links: dict[str, str] = field(default_factory=dict)
    """The target of each link."""
    folders: set[str] = field(default_factory=set)
    ignored_code: set[str] = field(default_factory=set)
    """The files that are sent although git ignores them. Each checkout may have its own."""
    path: list[str] = field(default_factory=list)
    """The folders from which the project's modules are imported."""
    left_out: dict[str, str] = field(default_factory=dict)
    """The reason for each path that is left out. A folder stands for all that it contains."""
    secrets: dict[str, str] = field(default_factory=dict)
    """The files that are left out because they have one of our secrets, and which one that is."""
    suspects: dict[str, str] = field(default_factory=dict)
    """The files that look like a secret or a database, and which of the two. Most are left out."""
    unsendable: set[str] = field(default_factory=set)
    """The files and links that git tracks, and that cannot be in a release."""
    git_errors: dict[str, str] = field(default_factory=dict)
    """The folders whose tracked files are not known, each with the reason."""

    @property
    def environments(self) -> list[str]:
        """The folders with installed packages. Executors import from these as they are."""
        return [path for path, reason in self.left_out.items() if reason == INSTALLED]

    def has_place(self, path: str) -> bool:
        """Return whether a path is below a root, and not among installed packages."""
        places = [place for place in (*self.roots, *self.environments) if Path(path).is_relative_to(place)]
        return bool(places) and max(places, key=len) in self.roots

    def relative(self, path: str) -> str:
        return os.path.relpath(path, self.folder)

    def why_left_out(self, path: str) -> str:
        """Return the reason for a path, or for the nearest folder above it; "" if there is none."""
        places = map(str, (path, *Path(path).parents))
        return next((self.left_out[place] for place in places if place in self.left_out), "")

    def broken_links(self) -> list[str]:
        """Return a warning for each link whose target is left out."""
        return [
            f"The link {self.relative(path)} points to {self.relative(target)}, which is excluded "
            f"({self.why_left_out(target)}). It works only on machines that have the project folder."
            for path, target in sorted(self.links.items())
            if target not in self.files and target not in self.folders
        ]

    def warnings(self) -> list[str]:
        """Return what the user should know before the release is made."""
        lines = [
            f"{self.relative(path)} is excluded, because it contains {what}."
            for path, what in sorted(self.secrets.items())
        ]
        lines += [
            f"{self.relative(path)} looks like {what}, and every client of the group can read it. To exclude "
            "it, use --exclude."
            if path in self.files
            else f"{self.relative(path)} is excluded, because it looks like {what}. To send it, pass its "
            "name to --include."
            for path, what in sorted(self.suspects.items())
        ]
        lines += [
            f"{self.relative(path)} is excluded although git tracks it ({self.left_out[path]})."
            for path in sorted(self.unsendable - self.secrets.keys() - self.suspects.keys())
            if path in self.left_out
        ]
        lines += [
            f"The files that git tracks in {path} cannot be listed ({error}). Those that match .gitignore "
            "are excluded. To send them, use --include."
            for path, error in sorted(self.git_errors.items())
        ]
        return self.broken_links() + lines

    def summary(self) -> str:
        count = len(self.files)
        return f"{count:,} file{'s' * (count != 1)}, {size_text(sum(self.files.values()))}"

    def listing(self) -> list[str]:
        """Return a line for each file and link, and for each path that is left out."""
        lines = [f"{size_text(self.files[path]):>10}  {self.relative(path)}" for path in sorted(self.files)]
        for path, target in sorted(self.links.items()):
            lines.append(f"{'link':>10}  {self.relative(path)} -> {self.relative(target)}")
        for path, reason in sorted(self.left_out.items()):
            lines.append(f"{'excluded':>10}  {self.relative(path)}{'/' * os.path.isdir(path)} ({reason})")
        return lines + self.warnings()

    def check_size(self) -> None:
        """Raise InvalidArgumentError if the project is too large for a release."""
        if sum(self.files.values()) <= MAX_BYTES:
            return
        folders = Counter[str]()
        for path, size in self.files.items():
            folders[os.path.dirname(path)] += size
        del folders[self.folder]
        largest = [(self.relative(path), size) for path, size in Counter(self.files).most_common(5)]
        largest += [(f"{self.relative(path)}/", size) for path, size in folders.most_common(3)]
        lines = [
            f"{size_text(size):>10}  {name}" for name, size in heapq.nlargest(8, largest, lambda e: e[1])
        ]
        raise InvalidArgumentError(
            (
                f"the project has {self.summary()}, but the limit for a release is {size_text(MAX_BYTES)}. "
                "Exclude files with .gitignore or --exclude. The largest files and folders are:\n"
            )
            + "\n".join(lines)
        )


def project_of(
    settings: ReleaseSettings,
    folder: str | os.PathLike[str],
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
    secrets: Sequence[str | os.PathLike[str]] = (),
) -> Project:
    """Return the project in a folder. Raises InvalidArgumentError.

    Args:
        settings: The release's settings. They may name modules and a `PYTHONPATH`.
        folder: The project's folder.
        include: Patterns of files that are sent although git ignores them or they look like secrets, or
            paths outside of the folder.
        exclude: Patterns of files that are not sent.
        secrets: Paths of files that count as secrets, whatever their names are.
    """
    if isinstance(include, str) or isinstance(exclude, str):
        raise InvalidArgumentError("include and exclude must be lists of patterns, got a string")
    if isinstance(secrets, (str, os.PathLike)):
        raise InvalidArgumentError("secrets must be a list of paths, got a single path")
    real = os.path.realpath(folder)
    if not os.path.isdir(real):
        raise InvalidArgumentError(f"the project folder {os.path.abspath(folder)!r} does not exist")
    project = Project(real, [])
    include = [_as_pattern(each, real) for each in include]
    exclude = [_as_pattern(each, real) for each in exclude]
    outside = [each for each in include if each.startswith("../")]
    wanted = _patterns("--include", [each for each in include if each not in outside])
    declared = {os.path.realpath(os.path.join(real, each)) for each in secrets}
    walk = _Walk(project, wanted, _patterns("--exclude", exclude), declared)
    walk.add_root(real)
    for each in outside:
        if not os.path.exists(path := os.path.join(real, each)):
            raise InvalidArgumentError(f"--include {each} does not exist")
        walk.add_root(os.path.realpath(path), is_named=True)
    given = filter(None, settings.env.get("PYTHONPATH", "").split(os.pathsep))
    project.path = [real, *(os.path.realpath(os.path.join(real, each)) for each in given)]
    hints = settings.setup, settings.around, *settings.env.values()
    _add_imported(project, walk, {*map(_top, [*settings.modules, settings.django])}, {*map(_top, hints)})
    if unused := [each.description for each in wanted if each not in walk.used_patterns]:
        hint = ", or only files in a folder that --exclude names" if exclude else ""
        raise InvalidArgumentError(f"{unused[0]} matches no file in {real}{hint}")
    return project


def _as_pattern(line: str, folder: str) -> str:
    """Return the pattern for an absolute path, or one with `../`, that leads into the project's folder.

    Other lines stay as they are. So does `/app/media` if the project `/app` has a folder `app`.
    """
    is_absolute = line.startswith("/") and not os.path.lexists(os.path.join(folder, line.split("/")[1]))
    if not is_absolute and not line.startswith("../"):
        return line
    path = Path(os.path.normpath(os.path.join(folder, line)))
    for parent in reversed(path.parents):
        if os.path.realpath(parent) == folder:
            return f"/{path.relative_to(parent)}{'/' * line.endswith('/')}"
    return line


def _patterns(option: str, lines: Sequence[str]) -> list[PathPattern]:
    try:
        return [PathPattern("/" + line[2:] if line.startswith("./") else line, option) for line in lines]
    except ValueError as error:
        raise InvalidArgumentError(f"{option}: write a pattern as in .gitignore ({error})") from None


# --- the files below a root ---


class _Entry(NamedTuple):
    """A file or a folder on the way of a `_Walk`."""

    path: str
    alias: str
    """The path through the links that have led here. Patterns refer to it."""
    rules: IgnoreRules
    ignored_by: str = ""
    """The pattern that ignores the entry, or a folder above it."""
    is_included: bool = False
    """Whether `--include` matches the entry, or a folder above it."""
    is_named: bool = False
    """Whether `--include` names the entry itself, without a wildcard."""
    is_beside_code: bool = False


class _Walk:
    """Adds files to a project, and notes what it leaves out."""

    def __init__(
        self, project: Project, include: list[PathPattern], exclude: list[PathPattern], secrets: set[str]
    ) -> None:
        self._project = project
        self._include = include
        self._exclude = exclude
        self._secrets = secrets
        self._tokens = secret_files.known_tokens()
        self.used_patterns: set[PathPattern] = set()
        """The patterns that have matched an entry."""
        self._links: deque[_Entry] = deque()
        """The links whose targets were not looked at yet."""

    def add_root(self, path: str, *, is_named: bool = False) -> None:
        """Add a file or a folder with what its links lead to, unless the project has that place already."""
        rules = IgnoreRules.above(Path(path)) if os.path.isdir(path) else IgnoreRules()
        self._add_root(_Entry(path, path, rules, is_named=is_named))
        while self._links:
            link = self._links.popleft()
            target = self._project.links[link.path]
            self._add_root(link._replace(path=target))
            if _is_code(link.path) and os.path.isfile(target) and target not in self._project.files:
                self._project.left_out.pop(target, None)
                self._add_file(link._replace(path=target))
            elif os.path.isfile(os.path.join(target, "__init__.py")):
                self._add_linked_package(link._replace(path=target))

    def _add_linked_package(self, package: _Entry) -> None:
        """Add the modules of a package that a link leads to, if the package is in an ignored folder."""
        reason = self._project.why_left_out(package.path)
        if reason and not reason.startswith("--exclude") and reason not in _NEVER.values():
            self._project.left_out.pop(package.path, None)
            self._add(package._replace(ignored_by=reason, is_beside_code=True))

    def _add_root(self, entry: _Entry) -> None:
        if not self._project.has_place(entry.path):
            self._project.roots.append(entry.path)
            self._add(entry)

    def _add(self, entry: _Entry) -> None:
        try:
            if os.path.islink(entry.path):
                self._add_link(entry)
            elif os.path.isdir(entry.path):
                self._add_folder(entry)
            else:
                self._add_file(entry)
        except OSError as error:
            self._project.left_out[entry.path] = f"it cannot be read: {error.strerror}"
        is_lost = entry.path in self._project.left_out and not os.path.isdir(entry.path)
        if is_lost and entry.alias in entry.rules.tracked:
            self._project.unsendable.add(entry.path)

    def _add_tracked(self, entry: _Entry) -> None:
        """Add only the tracked files of a folder that is left out, such as one with installed packages."""
        is_folder = os.path.isdir(entry.path)
        if entry.alias not in entry.rules.tracked or self._match(self._exclude, entry.alias, is_folder):
            return
        if not is_folder:
            self._add(entry)
        elif os.path.islink(entry.path):  # its target would bring the installed packages
            self._project.unsendable.add(entry.path)
        else:
            self._project.folders.add(entry.path)
            for name in sorted(os.listdir(entry.path)):
                self._add_tracked(self._entry(entry, name, entry.rules))

    def _add_link(self, entry: _Entry) -> None:
        project, target = self._project, os.path.realpath(entry.path)
        if not os.path.exists(target):
            project.left_out[entry.path] = "a broken symlink"
        elif target != project.folder and Path(project.folder).is_relative_to(target):
            project.left_out[entry.path] = "a symlink to a parent of the project folder"
        else:
            project.links[entry.path] = target
            self._links.append(entry)

    def _add_file(self, entry: _Entry) -> None:
        project, path = self._project, entry.path
        if not os.path.isfile(path):
            project.left_out[path] = "not a regular file"
        elif not os.access(path, os.R_OK):
            project.left_out[path] = "it cannot be read"
        elif _belongs_to_store(path):
            project.left_out[path] = "the store of a group"
        else:
            self._add_unless_secret(entry)

    def _add_unless_secret(self, entry: _Entry) -> None:
        project, path = self._project, entry.path
        head = secret_files.head_of(path)
        token = secret_files.token_in(head, self._tokens)
        if not _is_code(path) and (
            secret := token or secret_files.own_secret(path, head, is_included=entry.is_included)
        ):
            project.left_out[path] = project.secrets[path] = secret
            return
        guesses = (secret_files.looks_like(each, head, self._secrets) for each in (path, entry.alias))
        if suspicion := "a secret" if token else next(filter(None, guesses), ""):
            project.suspects[path] = suspicion
            is_tracked_data = suspicion == secret_files.DATABASE and entry.alias in entry.rules.tracked
            if not (entry.is_named or is_tracked_data or _is_code(path) or _is_code(entry.alias)):
                project.left_out[path] = f"it looks like {suspicion}"
                return
        project.files[path] = os.path.getsize(path)
        if entry.ignored_by and not entry.is_included:
            project.ignored_code.add(path)

    def _add_folder(self, folder: _Entry) -> None:
        project = self._project
        if folder.path in project.folders:  # it is a root of its own
            return
        names = sorted(os.listdir(folder.path))
        rules = folder.rules
        if ".git" in names or folder.path in project.roots:
            try:
                rules = rules.with_tracked(Path(folder.path), folder.alias)
            except GitError as error:
                project.git_errors[folder.path] = str(error)
        if not folder.ignored_by:
            rules = rules.with_file(folder.alias, Path(folder.path, ".gitignore"))
        entries = [self._entry(folder, name, rules) for name in names]
        has_code = any(_is_code(each.path) and not each.ignored_by for each in entries)
        has_code |= folder.is_beside_code and "__init__.py" in names
        taken, left_out = len(project.files) + len(project.links), len(project.left_out)
        for entry in entries:
            entry = entry._replace(is_beside_code=has_code)  # noqa: PLW2901
            if secret_files.database_of(entry.path) in project.files:  # its log has committed rows
                entry = entry._replace(is_included=True, is_named=True)  # noqa: PLW2901
            if reason := self._why_not(entry):
                project.left_out[entry.path] = reason
                self._add_tracked(entry)
            else:
                self._add(entry)
        if not folder.ignored_by or folder.is_included or taken < len(project.files) + len(project.links):
            project.folders.add(folder.path)
            return
        inside = [project.left_out.popitem() for _ in range(len(project.left_out) - left_out)]
        project.left_out.update((path, reason) for path, reason in inside if reason == INSTALLED)
        project.left_out[folder.path] = folder.ignored_by

    def _entry(self, folder: _Entry, name: str, rules: IgnoreRules) -> _Entry:
        path, alias = os.path.join(folder.path, name), os.path.join(folder.alias, name)
        is_folder = os.path.isdir(path)
        ignored_by = folder.ignored_by or rules.reason(alias, is_folder)
        if alias in rules.tracked and (not is_folder or os.path.islink(path)):
            ignored_by = ""
        is_matched = bool(self._match(self._include, alias, is_folder))
        exact = [each for each in self._include if each.has_exact_name]
        is_named = is_matched and bool(self._match(exact, alias, is_folder))
        return _Entry(path, alias, rules, ignored_by, is_matched or folder.is_included, is_named)

    def _match(self, patterns: list[PathPattern], alias: str, is_folder: bool) -> str:
        """Return the `--include` or `--exclude` option whose pattern matches an entry; "" if none does."""
        relative = self._project.relative(alias) if patterns else ""
        matching = [each for each in patterns if each.matches(relative, is_folder)]
        self.used_patterns.update(matching)
        return matching[-1].description if matching and not matching[-1].is_negated else ""

    def _why_not(self, entry: _Entry) -> str:
        """Return why an entry is left out; "" if it is sent, or if it is a folder from which files may be."""
        path, is_folder = entry.path, os.path.isdir(entry.path)
        if reason := _NEVER.get(os.path.basename(path)):
            return reason
        if is_folder and _has_installed_packages(entry):
            return INSTALLED
        if excluded_by := self._match(self._exclude, entry.alias, is_folder):
            return excluded_by
        if entry.is_included:
            return ""
        if not is_folder:
            return "" if entry.is_beside_code and _is_code(path) else entry.ignored_by
        if entry.is_beside_code and os.path.isfile(os.path.join(path, "__init__.py")):
            return ""
        may_have_files = bool(self._include) or entry.alias in entry.rules.tracked
        return "" if may_have_files and not os.path.islink(path) else entry.ignored_by


def _has_installed_packages(folder: _Entry) -> bool:
    """Return whether a folder is an environment, or an ignored target of `pip install --target`."""
    if any(os.path.exists(os.path.join(folder.path, name)) for name in ("pyvenv.cfg", "conda-meta")):
        return True
    is_ignored = bool(folder.ignored_by) and not folder.is_included
    return is_ignored and any(Path(folder.path).glob("*.dist-info"))


def _belongs_to_store(path: str) -> bool:
    """Return whether a file is a store, a backup of one, or a file that a store keeps beside itself."""
    main = next((path.removesuffix(suffix) for suffix in SUFFIXES if path.endswith(suffix)), path)
    if _is_code(path) or not os.path.isfile(main):
        return False
    with open(main, "rb", buffering=0) as file:
        head = file.read(72)
    has_mark = head[68:] == APPLICATION_ID.to_bytes(4, "big")  # a new store has it only in its log
    return head.startswith(b"SQLite format 3\0") and (has_mark or os.path.exists(f"{main}-lock"))


def _is_code(path: str) -> bool:
    return path.endswith(CODE_SUFFIXES)


# --- the modules in other folders ---


def _add_imported(project: Project, walk: _Walk, named: set[str], hints: set[str]) -> None:
    """Add the user's own modules outside of the folder, and complete `project.path`."""
    importlib.invalidate_caches()
    source = os.path.join(project.folder, "src")
    has_src_layout = source in project.folders and f"{source}/__init__.py" not in project.files
    search = [*project.path, *[source] * has_src_layout, *map(os.path.realpath, sys.path)]
    used = {entry for entry in search if project.has_place(entry)}
    left, seen, read = named | hints, set[str](), set[str]()
    while left or len(read) < len(project.files):
        for file in project.files.keys() - read:
            read.add(file)
            left |= sources.imports_in(Path(file)) - seen
        if not left:
            break
        seen.add(top := left.pop())
        for place in _places_of(top, search):
            parent, real = os.path.realpath(place.parent), os.path.realpath(place)
            is_outside = not project.has_place(real)
            if is_outside and top not in named and own_modules.is_compiled(place):
                project.left_out[real] = "compiled, and outside of the project: install it"
                continue
            if is_outside and top in named:  # settings may name its neighbours in strings
                left |= {name.removesuffix(".py") for name in os.listdir(parent)} - seen
            if is_outside:
                walk.add_root(os.path.join(parent, place.name))
            used.add(parent)
    project.path = [
        *dict.fromkeys([*project.path, *(each for each in search if each in used), *sorted(used)])
    ]


def _places_of(top: str, search: list[str]) -> list[Path]:
    """Return the file or the folders from which Python imports a top-level module, unless it is installed."""
    if not top.isidentifier() or top in ("ray_sched", "__main__") or top in sys.stdlib_module_names:
        return []
    try:  # an editable installation may have a finder of its own
        spec = PathFinder.find_spec(top, search) or importlib.util.find_spec(top)
    except (ImportError, ValueError):
        return []
    if spec is None:
        return []
    if spec.origin is None:  # any folder can be a namespace package
        folders = [Path(entry, top) for entry in search] + [*map(Path, spec.submodule_search_locations or ())]
        places = [each for each in dict.fromkeys(folders) if each.is_dir() and any(each.rglob("*.py"))]
    else:
        places = [Path(next(iter(spec.submodule_search_locations or ()), spec.origin))]
    return [place for place in places if not own_modules.is_from_installer(place)]


def _top(module: str) -> str:
    return module.partition(":")[0].partition(".")[0]
