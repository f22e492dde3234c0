"""How many cores this process may use."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of cores, limited by the CPU affinity of this process and by its cgroups."""
    cores = len(os.sched_getaffinity(0))
    return max(1, min([cores, *map(int, _quotas(root))]))


def _quotas(root: Path) -> Iterator[float]:
    """Yield the limits of the process's cgroups and of those above them, in cores."""
    groups = root / "proc/self/cgroup"
    for line in groups.read_text().splitlines() if groups.exists() else ():
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        top = root / "sys/fs/cgroup" / controllers
        folder = top / path.lstrip("/")
        # A container may see its own group at the top, although the path names the host's.
        for each in (folder, *(parent for parent in folder.parents if parent.is_relative_to(top))):
            yield from _quota(each)


def _quota(folder: Path) -> Iterator[float]:
    try:
        if (limit := folder / "cpu.max").exists():
            quota, period = limit.read_text().split()
        else:  # version 1
            quota = (folder / "cpu.cfs_quota_us").read_text()
            period = (folder / "cpu.cfs_period_us").read_text()
        if quota != "max" and int(quota) > 0:
            yield int(quota) / int(period)
    except (OSError, ValueError):  # this group has no limit
        return


def idle_core_s() -> float:
    """Return how long the machine's cores have been idle, in sum (proc(5)); 0 if that is not known."""
    try:
        return int(Path("/proc/stat").read_text().split()[4]) / os.sysconf("SC_CLK_TCK")
    except OSError:
        return 0.0
