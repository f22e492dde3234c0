"""Reads an app's requirements file. pip runs on other machines, so the lines must not need further files."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ray_sched.errors import InvalidArgumentError

_COMMENT: Final = re.compile(r"(^|\s)#.*")
_INCLUDE: Final = re.compile(r"(?:-r|--requirement[=\s])\s*(.+)")
_UNSUPPORTED: Final = {
    r"-c|--constraint|(-r|--requirement).*://": (
        "constraints and remote requirements files are not supported; pin the versions in this file, for "
        "example with pip-compile"
    ),
    r"((-e|-f|--editable|--find-links)[=\s]*)?(\.|\w[\w.-]*(/|\.whl\b|\.tar\.gz\b))": (
        "a relative path does not exist on the executors' machines; use a URL or an absolute path. The "
        "release already contains the project's own code"
    ),
    r".*://[^/\s:@]*:(?!\$\{)[^/\s@]+@": (
        "Ray would log the password in this URL; write ${NAME} instead, and set it on the nodes"
    ),
}
"""Patterns for the beginning of a line, and what to do instead."""


def read_requirements(file: Path) -> list[str]:
    """Return the lines of a requirements file and of those that it includes, without comments.

    Raises InvalidArgumentError. Errors do not quote a line, because it may contain a password.
    """
    return [*_lines_of(file, set())]


def _lines_of(file: Path, seen: set[Path]) -> Iterator[str]:
    if file.resolve() in seen:
        return
    seen.add(file.resolve())
    for number, line in _joined_lines(_text_of(file)):
        for pattern, advice in _UNSUPPORTED.items():
            if re.match(pattern, line):
                raise InvalidArgumentError(f"{file}, line {number}: {advice}")
        if included := _INCLUDE.fullmatch(line):
            yield from _lines_of(file.parent / included[1].strip("'\""), seen)
        else:
            yield line


def _text_of(file: Path) -> str:
    if file.suffix == ".toml" or file.name in ("uv.lock", "poetry.lock", "Pipfile.lock"):
        raise InvalidArgumentError(f"{file} is not in pip's requirements format: export it to that format")
    try:
        return file.read_text("utf-8-sig")
    except UnicodeDecodeError:
        raise InvalidArgumentError(f"the requirements file {file} is not valid UTF-8") from None
    except OSError as error:
        raise InvalidArgumentError(f"the requirements file {file} cannot be read: {error.strerror}") from None


def _joined_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each non-empty line with its continuation lines, and the number of the last of them."""
    joined = ""
    for number, line in enumerate([*text.splitlines(), ""], 1):
        content = _COMMENT.sub("", line)
        joined += content.removesuffix("\\")
        if not content.endswith("\\"):
            if joined.strip():
                yield number, " ".join(joined.split())
            joined = ""
