"""Reads an app's requirements file as pip does, and makes lines of it that pip can use on another machine.

The format is described at https://pip.pypa.io/en/stable/reference/requirements-file-format/. pip has no
public interface for it.
"""

from __future__ import annotations

import argparse
import codecs
import hashlib
import locale
import logging
import os
import re
import shlex
import tomllib
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NoReturn
from urllib.parse import unquote, urlsplit

from ray_sched.errors import InvalidArgumentError

log = logging.getLogger(__name__)

OF_GROUP: Final = ("ray", "ray-sched")
"""The packages whose versions the group decides."""

_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF32_LE: "utf-32",  # it begins with the mark of UTF-16
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_DECLARED_ENCODING: Final = re.compile(rb"(?:.*\n)??#.*?coding[:=][ \t]*([-\w.]+)")
"""A comment in one of the first two lines, as in PEP 263."""
_COMMENT: Final = re.compile(r"(^|\s)#.*")
_QUOTED_OR_SPACE: Final = re.compile(r"""("[^"]*"|'[^']*')|\s+""")
_VARIABLE: Final = re.compile(r"\$\{([A-Z0-9_]+)\}")
_NAMED: Final = re.compile(r"(?P<name>\w[\w.-]*) ?(?P<extras>\[[^]]*\])? ?(@ ?(?P<url>.+)|[(<>=!~].*)?")
_EXTRAS: Final = re.compile(r"\[[^]]*\]$")
_ARCHIVE: Final = re.compile(r"\.(whl|zip|tar(\.\w+)?|tgz|tbz|txz)$")
_ABSOLUTE: Final = re.compile(r"(file:)?(/|~|\$\{)|(?!file:)[a-z][\w+.-]+:", re.IGNORECASE)
"""The beginning of an absolute path, of a variable, or of a remote URL."""
_CREDENTIALS: Final = re.compile(r"(?P<scheme>\w+)://(?P<user>[^/\s:]*)(:(?P<password>[^/\s]*))?@")
_PLACEHOLDERS: Final = ("", "x-oauth-basic", "oauth2accesstoken", "VssSessionToken", "__token__", "git")
"""Fixed words that hosts expect as the user name or the password. They are no secrets."""


class _PipOptions(argparse.ArgumentParser):
    """Parses the options that we look at, in each spelling. pip checks the others."""

    def __init__(self) -> None:
        super().__init__(add_help=False)
        for names in (
            ("-r", "--requirement"),
            ("-c", "--constraint"),
            ("-e", "--editable"),
            ("-f", "--find-links"),
            ("-i", "--index-url", "--pypi-url"),
            ("--extra-index-url",),
            ("--hash",),
        ):
            self.add_argument(*names, action="append", default=[])

    def error(self, message: str) -> NoReturn:
        raise ValueError(message)


_OPTIONS: Final = _PipOptions()


class PipLine:
    """The parts of one line of a requirements file. An invalid line has none; pip reports it."""

    def __init__(self, text: str) -> None:
        self.text = text
        requirement, *options = re.split(r"(?:^| )(?=-)", _COMMENT.sub("", text), maxsplit=1)
        try:
            self.options, _ = _OPTIONS.parse_known_args(shlex.split("".join(options)))
        except ValueError:
            self.options = _OPTIONS.parse_args([])
        self.is_editable = not requirement and bool(self.options.editable)
        if self.is_editable:
            requirement = self.options.editable[0]
        requirement, *marker = re.split(r" ?; " if "://" in requirement else " ?; ?", requirement, maxsplit=1)
        self.marker = "".join(marker)
        named = _NAMED.fullmatch(requirement)
        if named and (named["url"] or not (self.is_editable or _ARCHIVE.search(named["name"]))):
            name, self.extras, self.source = named["name"], named["extras"] or "", named["url"] or ""
        else:
            self.source = _EXTRAS.sub("", requirement)
            name, self.extras = _name_in(self.source), requirement.removeprefix(self.source)
        self.name = re.sub(r"[-_.]+", "-", name).lower()
        """The package's normalized name, or "" for a line of options. For a URL or a path, it is a guess."""

    @property
    def locations(self) -> list[str]:
        """The URLs and paths that pip reads for this line."""
        options = self.options
        indexes = [*options.find_links, *options.index_url, *options.extra_index_url]
        return [*filter(None, [self.source, *indexes, *options.constraint])]


def _name_in(source: str) -> str:
    """Return the name of the package at a URL or path: by its `egg`, or else by its file or folder."""
    if egg := re.search(r"[#&]egg=([\w.-]+)", source):
        return egg[1]
    path = re.sub(r"^[\w+]+://[^/]*|[?#].*", "", source)
    if subdirectory := re.search(r"[#&]subdirectory=([^&]+)", source):
        path = subdirectory[1]
    last = path.partition("@")[0].rstrip("/").rpartition("/")[2]
    if last.endswith(".whl"):
        return last.partition("-")[0]
    return last.rsplit("-", 1)[0] if _ARCHIVE.search(last) else last.removesuffix(".git")


def read_requirements(file: Path, project: Path = Path()) -> list[str]:
    """Return a release's requirements: the lines of a file and of those that it includes.

    The relative path of a package starts at `project`. Logs which lines are left out. Raises
    InvalidArgumentError. Messages do not quote a line, because it may contain a password.
    """
    lines = [*_lines_of(file, project, set())]
    if own := [line.source for line in lines if _is_project(line)]:
        log.info(
            "Left out of the requirements: %s. The release contains the project's code. Its dependencies are "
            "installed only if the file lists them.",
            ", ".join(own),
        )
    requirements = [line.text for line in lines if not _is_project(line)]
    log_group_packages(requirements)
    return without_group_packages(requirements)


def without_group_packages(requirements: Iterable[str]) -> list[str]:
    """Return requirements that do not choose a version of Ray or ray_sched."""
    return [*filter(None, map(_without_group_version, map(PipLine, requirements)))]


def log_group_packages(requirements: Iterable[str]) -> None:
    """Log what `without_group_packages` leaves out."""
    names = {line.name for line in map(PipLine, requirements) if _without_group_version(line) != line.text}
    if names:
        log.info(
            "Left out of the requirements: %s. The group decides the versions of Ray and ray_sched.",
            ", ".join(sorted(names)),
        )


def _without_group_version(line: PipLine) -> str:
    """Return the line, or what remains of one for Ray or ray_sched.

    `ray[serve]==2.53` becomes `ray[serve]`, which installs only further packages. A file with hashes lists
    these itself.
    """
    if line.name not in OF_GROUP:
        return line.text
    if not line.extras or line.options.hash:
        return ""
    return line.name + line.extras + (f" ; {line.marker}" if line.marker else "")


def package_names(requirements: Iterable[str]) -> list[str]:
    """Return the sorted names of the packages that requirements add to a release."""
    return sorted({PipLine(each).name for each in requirements} - {"", *OF_GROUP})


def variable_names(requirements: Iterable[str]) -> set[str]:
    """Return the names of the environment variables that pip expands in requirements."""
    return {name for each in requirements for name in _VARIABLE.findall(each)}


def with_variables(text: str, values: Mapping[str, str]) -> str:
    """Return a text with the value of each `${NAME}` that has one, as pip reads it."""
    return _VARIABLE.sub(lambda found: values.get(found[1]) or found[0], text)


def local_path(location: str) -> str | None:
    """Return the path that pip opens on this machine, or None for a remote URL."""
    location = with_variables(location, os.environ)
    if location.startswith("file:"):
        return unquote(urlsplit(location).path)
    return None if "://" in location else os.path.expanduser(location)


def _is_project(line: PipLine) -> bool:
    """Return whether a line installs the project's own code, as `uv export` writes it."""
    is_relative = bool(line.source) and not _ABSOLUTE.match(line.source)
    return is_relative and (line.is_editable or os.path.normpath(line.source.removeprefix("file:")) == ".")


def _lines_of(file: Path, project: Path, seen: set[Path]) -> Iterator[PipLine]:
    if file.resolve() in seen:
        return
    seen.add(file.resolve())
    for number, text in _joined_lines(_text_of(file)):
        line = _named_by_folder(PipLine(text), project)
        included = line.options.requirement
        if included and (path := local_path(included[0])) is not None:
            yield from _lines_of(file.parent / path, project, seen)
        elif problem := _problem_of(line):
            raise InvalidArgumentError(f"{file}, line {number}: {problem}")
        elif _is_project(line) or line.name in OF_GROUP:
            yield line
        else:
            yield _with_digest(line, f"{file}, line {number}")


def _named_by_folder(line: PipLine, project: Path) -> PipLine:
    """Return the line, with the package's name if it installs Ray or ray_sched from a folder of any name."""
    if not line.source or (path := local_path(line.source)) is None:
        return line
    try:
        name = tomllib.loads((project / path / "pyproject.toml").read_text("utf-8"))["project"]["name"]
    except (OSError, ValueError, KeyError, TypeError):  # the installer reports an invalid project
        return line
    if PipLine(str(name)).name not in OF_GROUP:
        return line
    marker = f" ; {line.marker}" if line.marker else ""
    return PipLine(f"{name}{line.extras} @ {line.source}{marker}")


def _with_digest(line: PipLine, place: str) -> PipLine:
    """Return the line, with a digest of the files that it names as a comment. Warn if that is impossible.

    An installation is found by the text of its lines, so a changed file has to change that text.
    """
    options = line.options
    files = [*options.constraint, *options.requirement, *filter(local_path, options.find_links)]
    if local_path(line.source) and not line.is_editable and not options.hash:
        files.append(line.source)
    if not files:
        return line
    digests = [_digest_of(each, is_package=each == line.source) for each in files]
    if all(digests):
        return PipLine(f"{line.text} # {' '.join(digests)}")
    log.warning(
        "Warning: %s: a deployment cannot see changes in this file or folder, and reuses the packages that "
        "are installed. After a change, give it a new name.",
        place,
    )
    return line


def _digest_of(location: str, *, is_package: bool) -> str:
    """Return a digest of a file, or of the listing of a folder with wheels; "" if there is none."""
    path = local_path(location)
    if not path or (is_package and not path.endswith(".whl")):  # pip caches what it builds from source
        return ""
    try:
        if os.path.isdir(path):
            archives = [each for each in sorted(Path(path).iterdir()) if _ARCHIVE.search(each.name)]
            stats = {each.name: each.stat() for each in archives}
            content = ascii([(name, each.st_size, each.st_mtime_ns) for name, each in stats.items()]).encode()
        else:
            content = Path(path).read_bytes()
    except (OSError, ValueError):
        return ""
    return hashlib.sha256(content).hexdigest()[:16]


def _problem_of(line: PipLine) -> str:
    """Return why a line cannot be sent to other machines, and what to do instead; or ""."""
    if any(map(_has_secret, _CREDENTIALS.finditer(line.text))):
        return (
            "Ray would log the password or token in this URL; write ${NAME} instead, and set it on the nodes"
        )
    if line.text.startswith("--hash"):  # pip would install the package without checking it
        return "--hash belongs to no requirement; remove the empty line before it, or end that line with \\"
    if not all(map(_ABSOLUTE.match, line.options.constraint)):
        return (
            "constraints with a relative path do not exist on the executors' machines; use a URL, or pin the "
            "versions in this file, for example with pip-compile"
        )
    if not all(map(_ABSOLUTE.match, line.locations)) and not _is_project(line) and line.name not in OF_GROUP:
        return (
            "a relative path does not exist on the executors' machines; use a URL, or an absolute path that "
            "all nodes have"
        )
    return ""


def _has_secret(url: re.Match[str]) -> bool:
    """Return whether a URL has a literal secret. Without a real password, the user name may be a token."""
    secret = url["password"] or ""
    if secret in _PLACEHOLDERS and url["scheme"] != "ssh":
        secret = url["user"]
    return secret not in _PLACEHOLDERS and not _VARIABLE.search(secret)


def _text_of(file: Path) -> str:
    if file.suffix == ".toml" or file.name in ("uv.lock", "poetry.lock", "Pipfile.lock"):
        raise InvalidArgumentError(f"{file} is not in pip's requirements format: export it to that format")
    try:
        return _decoded(file.read_bytes())
    except (UnicodeError, LookupError):
        raise InvalidArgumentError(
            f"the requirements file {file} cannot be decoded: save it as UTF-8"
        ) from None
    except OSError as error:
        raise InvalidArgumentError(f"the requirements file {file} cannot be read: {error.strerror}") from None


def _decoded(data: bytes) -> str:
    for mark, encoding in _BYTE_ORDER_MARKS.items():
        if data.startswith(mark):
            return data.decode(encoding)
    if declared := _DECLARED_ENCODING.match(data):
        return data.decode(declared[1].decode())
    if b"\0" in data:
        raise UnicodeError("UTF-16 or UTF-32 without a byte order mark")
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data.decode(locale.getpreferredencoding(do_setlocale=False))


def _joined_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield each non-empty line with its continuation lines, and the number of the last of them."""
    joined = ""
    lines = ["" if line.lstrip().startswith("#") else line for line in text.splitlines()]
    lines = [re.sub(r"(?<=\s\\)\s+$", "", line) for line in lines]  # pip would reject spaces after " \"
    for number, line in enumerate([*lines, ""], 1):
        if line.endswith("\\"):
            joined += line.strip("\\")
            continue
        if content := _COMMENT.sub("", joined + line).strip():
            yield number, _QUOTED_OR_SPACE.sub(lambda found: found[1] or " ", content)
        joined = ""
