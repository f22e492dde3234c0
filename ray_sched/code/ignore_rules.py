"""What git would ignore in a folder. This needs neither git nor a repository.

As in git, the last pattern that matches decides, and the file of an inner folder comes after that of an outer
one. A pattern is compared with one entry at a time: the caller knows whether the entry's folder is ignored.
"""

from __future__ import annotations

import os
import re
import subprocess
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from pathspec import GitIgnoreSpec


class PathPattern:
    """A line of a `.gitignore` file. Raises ValueError if the line has no valid pattern."""

    def __init__(self, line: str, source: str) -> None:
        self.description = f"{source} {line.strip()}"
        self.is_used = False
        """Whether the pattern has matched an entry."""
        self._needs_folder = line.rstrip().endswith("/")
        try:
            patterns = GitIgnoreSpec.from_lines([line.rstrip()[:-1] if self._needs_folder else line]).patterns
        except re.error as error:
            raise ValueError(f"{line!r} has a {error.msg}") from None
        if not patterns or patterns[0].include is None:
            raise ValueError(f"{line!r} is no pattern")
        self._pattern = patterns[0]
        self.is_negated = not self._pattern.include

    def matches(self, path: str, is_folder: bool) -> bool:
        if self._needs_folder and not is_folder:
            return False
        found = self._pattern.match_file(path)
        # With a named group, the pattern has only matched a folder above the entry.
        is_match = found is not None and not any(found.match.groupdict().values())
        self.is_used |= is_match
        return is_match


def last_match(patterns: Sequence[PathPattern], path: str, is_folder: bool) -> PathPattern | None:
    return next((each for each in reversed(patterns) if each.matches(path, is_folder)), None)


class IgnoreRules(NamedTuple):
    """The rules for the entries of one folder. All paths are absolute."""

    files: tuple[tuple[str, list[PathPattern]], ...] = ()
    """The patterns of each file with the folder to which they refer, the innermost first."""
    tracked: frozenset[str] = frozenset()
    """The files that git tracks although a pattern matches them, and the folders above them."""

    @classmethod
    def above(cls, folder: Path) -> IgnoreRules:
        """Return the rules that the user, the repository and the folders above give to a folder.

        If they ignore the folder itself, it is no part of that repository, and gets none of them.
        """
        top = next((each for each in (folder, *folder.parents) if (each / ".git").exists()), None)
        if top is None:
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
        listed = _git(folder, "ls-files", "-z", "--cached", "--ignored", "--exclude-standard")
        tracked = [folder / name for name in listed.split("\0") if name]
        return rules._replace(tracked=frozenset(str(p) for file in tracked for p in (file, *file.parents)))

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
            if found := last_match(patterns, path[len(folder) :].lstrip("/"), is_folder):
                return "" if found.is_negated else found.description
        return ""


def _patterns_in(lines: Iterable[str], source: str) -> Iterable[PathPattern]:
    for line in lines:
        try:
            yield PathPattern(line, source)
        except ValueError:  # git skips such lines, too
            continue


def _settings_files(top: Path) -> list[Path]:
    """Return the files with the user's patterns for all repositories, and for this one."""
    settings = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    for_all = _git(top, "config", "--path", "core.excludesFile") or f"{settings}/git/ignore"
    for_this = _git(top, "rev-parse", "--git-path", "info/exclude") or ".git/info/exclude"
    return [top / for_all, top / for_this]


def _git(folder: Path, *arguments: str) -> str:
    """Return what a command of git prints; "" if it fails, or if git is not installed."""
    try:
        done = subprocess.run(["git", *arguments], cwd=folder, capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        return ""
    return os.fsdecode(done.stdout).removesuffix("\n")
