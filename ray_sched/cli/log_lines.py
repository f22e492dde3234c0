"""`ray-sched logs`: prints what a group's actors log, and what functions print."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ray_sched.cluster.launch import running_groups
from ray_sched.config import Config
from ray_sched.errors import NotRunningError

_POLL_S: Final = 0.3


def read(config: Config, last: int, follow: bool) -> Iterator[str]:
    """Return the last lines, sorted by time; with `follow` also the lines that come from then on."""
    entry = running_groups.find(config.host)
    if entry is None or not entry.folder:
        raise NotRunningError(
            f"no group on {config.host} keeps its logs on this machine; for one in an existing Ray cluster, "
            "see: ray logs"
        )
    sizes: dict[Path, int] = {}
    lines = _new_lines(Path(entry.folder), sizes)
    yield from lines[max(0, len(lines) - last) :]
    while follow:
        time.sleep(_POLL_S)
        yield from _new_lines(Path(entry.folder), sizes)


def _new_lines(folder: Path, sizes: dict[Path, int]) -> list[str]:
    """Return the new lines of all files, sorted by time. `sizes` has how much of each file was read."""
    found = []
    for file in folder.rglob("worker-*.???"):
        with file.open("rb") as content:
            content.seek(sizes.get(file, 0))
            new = content.read()
        complete = new[: new.rfind(b"\n") + 1]
        sizes[file] = sizes.get(file, 0) + len(complete)
        logged_at = ""
        for line in complete.decode(errors="replace").splitlines():
            if line and not line.startswith((":actor_name:", ":job_id:")):
                # A line without a time belongs to the one before it.
                if line.startswith("time="):
                    logged_at = line.partition(" ")[0]
                found.append((logged_at, line))
    return [line for _, line in sorted(found, key=lambda entry: entry[0])]
