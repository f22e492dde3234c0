"""Reads the files to which Ray writes the standard output and error of a group's processes."""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Iterable, Mapping
from operator import itemgetter
from pathlib import Path
from typing import BinaryIO, Final

MAX_BYTES: Final = 1 << 23
"""The most bytes that are read from one file at a time."""
BLOCK_BYTES: Final = 1 << 16
_OF_RAY: Final = (":actor_name:", ":job_id:", ":task_name:")
"""Ray writes lines with these beginnings for its own use."""
_TIME: Final = re.compile(r'(?:time=|\{"time": ")(\d{4}-[\d:.T-]+Z)')

Line = tuple[str, str]
"""A time in the format of the log, and a line."""
Offsets = dict[str, int]
"""How much of each file was read, by its name."""


def read(files: Iterable[Path], offsets: Mapping[str, int], last: int | None) -> tuple[list[Line], Offsets]:
    """Return the `last` lines of the files, or with None those after `offsets`; and the new offsets."""
    lines: list[Line] = []
    ends = {}
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:  # Ray may be rotating it
            status = os.fstat(file.fileno())
            start = offsets.get(path.name, 0) if last is None else _start_of_last(file, status.st_size, last)
            start = file.seek(start if start <= status.st_size else 0)  # a smaller file is a new one
            content = file.read(MAX_BYTES)
            if len(content) < MAX_BYTES or b"\n" in content:
                content = content[: content.rfind(b"\n") + 1]
            ends[path.name] = start + len(content)
            lines += _dated(content.decode(errors="replace").splitlines(), status.st_mtime)
    return latest(lines, last), ends


def latest(lines: Iterable[Line], last: int | None) -> list[Line]:
    """Return the `last` lines in the order of their times; with None, all of them."""
    ordered = sorted(lines, key=itemgetter(0))
    return ordered if last is None else ordered[max(0, len(ordered) - last) :]


def _start_of_last(file: BinaryIO, size: int, last: int) -> int:
    """Return the start of a line after which the file has at least `last` lines, or up to `MAX_BYTES`."""
    start, found = size, 0
    while start and found <= last and size - start < MAX_BYTES:
        end, start = start, max(0, start - BLOCK_BYTES)
        file.seek(start)
        found += sum(map(_is_shown, file.read(end - start).decode(errors="replace").split("\n")[1:-1]))
    file.seek(start)
    return start + len(file.readline(MAX_BYTES)) if start else 0


def _is_shown(line: str) -> bool:
    return bool(line) and not line.startswith(_OF_RAY)


def _dated(lines: list[str], changed_at: float) -> list[Line]:
    """Give each line a time. A printed line has none: it gets that of the next line, or of the last write."""
    at = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(changed_at)) + f".{int(changed_at % 1 * 1000):03d}Z"
    dated = []
    for line in filter(_is_shown, reversed(lines)):
        if found := _TIME.match(line):
            at = found[1]
        dated.append((at, line))
    return dated[::-1]
