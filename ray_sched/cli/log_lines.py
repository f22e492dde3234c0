"""`ray-sched logs`: prints what a group's actors log, and what functions print."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import click

from ray_sched.cli import reading
from ray_sched.observe import log_files

_POLL_S: Final = 0.5

_Read = Callable[[Any, "int | None"], tuple[list[str], Any, list[str]]]
"""As `Group.logs`."""


def read(host: str | None, address: str | None, keys: Path | None, last: int, follow: bool) -> Iterator[str]:
    """Yield the last lines, sorted by time; with `follow` also the lines that come from then on."""
    entry = reading.local_group(host)
    if entry is None or not entry.folder:
        with reading.group_at(host, address, keys) as group:
            yield from _lines(group.logs, last, follow)
        return

    def read_folder(offsets: log_files.Offsets, last: int | None) -> tuple[list[str], Any, list[str]]:
        lines, ends = log_files.read(Path(entry.folder).rglob("worker-*.???"), offsets, last)
        return [text for _, text in lines], ends, []

    yield from _lines(read_folder, last, follow)  # its Ray cluster has only this machine, and only this group


def _lines(read_more: _Read, last: int | None, follow: bool) -> Iterator[str]:
    offsets: Any = {}
    while True:
        lines, offsets, silent = read_more(offsets, last)
        yield from lines
        if silent:
            click.echo(f"ray-sched: warning: the logs of {', '.join(silent)} are missing", err=True)
        if not follow:
            return
        last = None
        time.sleep(_POLL_S)
