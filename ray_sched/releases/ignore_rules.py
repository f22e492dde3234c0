"""What git would ignore in a folder, and what it tracks. Only the latter needs git and a repository.

As in git, the last pattern that matches decides, and the file of an inner folder comes after that of an outer
one. A pattern is compared with one entry at a time: the caller knows whether the entry's folder is ignored.
"""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final, NamedTuple

from pathspec import GitIgnoreSpec

_OF_OTHER_REPOSITORY: Final = ("GIT_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_COMMON_DIR")
"""Variables that git sets for its hooks. They would lead to another repository than that of the folder."""


class GitError(Exception):
    """Git is not installed, or cannot read a repository."""


class PathPattern:
    """A line of a `.gitignore` file. Raises ValueError if the line has no valid pattern."""

    def __init__(self, line: str, source: str) -> None:
        self.description = f"{source} {line.strip()}"
        self._needs_folder = line.rstrip().endswith("/")
        try:
            patterns = GitIgnoreSpec.from_lines([line.rstrip()[:-1] if self._needs_folder else line]).patterns
        except re.error as error:
            raise ValueError(f"{line!r} has a {error.msg}") from None
        if not patterns or patterns[0].include is None:
            raise ValueError(f"{line!r} is not a valid pattern")
        self._pattern = patterns[0]
        self.is_negated = not self._pattern.include
        name = re.sub(r"\\.", "", line).rstrip("/ ").rpartition("/")[2]
        self.has_exact_name = not any(wildcard in name for wildcard in "*?[")
        """Whether the pattern's last part has no wildcard."""

    def matches(self, path: str, is_folder: bool) -> bool:
        if self._needs_folder and not is_folder:
            return False
        found = self._pattern.match_file(path)
        # With a named group, the pattern has only matched a folder above the entry.
        return found is not None and not any(found.match.groupdict().values())


class IgnoreRules(NamedTuple):
    """The rules for the entries of one folder. All paths are absolute."""

    files: tuple[tuple[str, list[PathPattern]], ...] = ()
    """The patterns of each file with the folder to which they refer, the innermost first."""
    tracked: frozenset[str] = frozenset()
    """The files that git tracks, and the folders above them. No pattern ignores these files."""

    @classmethod
    def above(cls, folder: Path) -> IgnoreRules:
        """Return the rules that the user, the repository and the folders above give to a folder.

        If they ignore the folder itself, it is no part of that repository, and gets none of them.
        """
        if (top := _repository_of(folder)) is None:
            return cls()
        rules = cls()
        for file in _settings_files(top):
            rules = rules.with_file(str(top), file)
        outer = top
        for name in folder.relative_to(top).parts:
            rules = rules.with_file(str(outer), outer / ".gitignore")
            outer /= name
            if rules.reason(str(outer), is_folder=True):
                return cls()
        return rules

    def with_tracked(self, folder: Path, alias: str) -> IgnoreRules:
        """Return these rules with the files that git tracks in a folder, as paths below `alias`.

        A submodule counts as one file. Raises GitError.
        """
        if (top := _repository_of(folder)) is None:
            return self
        names: set[str] = set()
        for file in _git(top, "-C", str(folder), "ls-files", "-z", "--cached").split("\0"):
            name = file
            while name and name not in names:
                names.add(name)
                name = name.rpartition("/")[0]
        return self._replace(tracked=self.tracked | {os.path.join(alias, name) for name in names})

    def with_file(self, folder: str, file: Path) -> IgnoreRules:
        """Return these rules and those of a file, if it exists. Its patterns refer to `folder`."""
        try:
            text = os.fsdecode(file.read_bytes()) if file.is_file() else ""
        except OSError:
            return self
        patterns = [*_patterns_in(text.removeprefix("\ufeff").splitlines(), f"{file.name} has")]
        return self._replace(files=((folder, patterns), *self.files)) if patterns else self

    def reason(self, path: str, is_folder: bool) -> str:
        """Return the pattern that ignores an entry, with its file; "" if there is none."""
        for folder, patterns in self.files:
            for pattern in reversed(patterns):
                if pattern.matches(path[len(folder) :].lstrip("/"), is_folder):
                    return "" if pattern.is_negated else pattern.description
        return ""


def _patterns_in(lines: Iterable[str], source: str) -> Iterable[PathPattern]:
    for line in lines:
        with contextlib.suppress(ValueError):  # git skips such lines, too
            yield PathPattern(line, source)


def _repository_of(folder: Path) -> Path | None:
    return next((each for each in (folder, *folder.parents) if os.path.exists(each / ".git")), None)


def _settings_files(top: Path) -> list[Path]:
    """Return the files with the user's patterns for all repositories, and for this one."""
    settings = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    for_all, for_this = f"{settings}/git/ignore", ".git/info/exclude"
    with contextlib.suppress(GitError):  # `with_tracked` reports it
        for_all = _git(top, "config", "--path", "--default", for_all, "core.excludesFile")
        for_this = _git(top, "rev-parse", "--git-path", "info/exclude")
    return [top / for_all, top / for_this]


def _git(top: Path, *arguments: str) -> str:
    """Return what a command of git prints in a repository. Raises GitError.

    Git refuses a repository of another user, because its settings can name programs. The commands of this
    module would run only the one in `core.fsmonitor`, so that setting is cleared.
    """
    command = ["git", "-c", f"safe.directory={top}", "-c", "core.fsmonitor=", *arguments]
    env = {name: value for name, value in os.environ.items() if name not in _OF_OTHER_REPOSITORY}
    try:
        done = subprocess.run(command, cwd=top, env=env, capture_output=True, check=True)
    except OSError as error:
        raise GitError(f"git cannot be started: {error.strerror}") from None
    except subprocess.CalledProcessError as error:
        raise GitError(error.stderr.decode(errors="replace").partition("\n")[0]) from None
    return os.fsdecode(done.stdout).removesuffix("\n")
