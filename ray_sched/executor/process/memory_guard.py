"""Ends the function that uses up the memory, before the kernel or Ray ends other processes.

The executors of a user in one control group have one guard. It is a process of its own, because a function
can block all threads of its executor. When little memory is left in a control group or on the machine, the
guard of the largest executor there kills that executor's largest process, and writes the reason to its file.
The next process answers the calls with it.

`keep` runs this file as a script, without the package, so that the process takes 10 MB only.
"""

from __future__ import annotations

import fcntl
import os
import signal
import subprocess
import sys
import time
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

SUFFIX = ".memory"
"""The suffix of each process's file.

The file has the process's id, its start time and its executor. Then follows why it has ended: see
`previous_process.py`.
"""
LONGEST_POLL_S, SHORTEST_POLL_S = 0.25, 0.01
FASTEST_GROWTH = 10 * 2**30
"""The most bytes that functions fill in a second. The interval between two checks follows from it."""
RESERVE, MAX_RESERVE = 0.05, 2**30
"""The share of the memory that stays free, and the most bytes that this reserve may have."""
RAY_THRESHOLD = "0.95"
"""Ray's memory monitor ends processes if more than this part is in use. The guard has to come first."""
SMALL_BYTES = 2**28
"""An executor that uses less is not the cause."""
GROUP_BYTES, EXECUTOR_BYTES = 700_000_000, 100_000_000
"""Estimates of what Ray and the actors of a group use on a node, and of what an idle executor does."""
END_S = 10.0
"""The longest time that the kernel needs to free the memory of a killed process."""
DYING_S = 1.0
"""If an executor ends within this time after a kill by the kernel, it counts as the killed process."""
RESTART_S = 5.0
NO_LIMIT = 2**60
"""Version 1 of control groups shows a larger number instead of "max"."""

ControlGroup = tuple[str, ...]
"""The path of a memory control group, as its parts."""


class FreeMemory(NamedTuple):
    left: float
    """Bytes that may still be used."""
    total: int
    group: ControlGroup | None = None
    """The control group that has this limit; None for the machine."""


class MemoryLimit(NamedTuple):
    """A memory limit of a control group."""

    total: int
    group: ControlGroup
    folder: str
    is_first_version: bool


def register(path: os.PathLike[str], executor: str = "") -> str:
    """Put this process under guard. Returns what the file says about the end of the previous process."""
    reason = ""
    with suppress(OSError), open(path) as file:
        reason = file.read().partition("\n")[2]
    with open(path, "w") as file:
        file.write(f"{os.getpid()} {_start_of(os.getpid())} {executor}\n")
    return reason


def keep(folder: os.PathLike[str]) -> None:
    """Keep a guard running for the executors of this folder and control group. Never returns."""
    while True:
        # The folder may be removed. Executors make it again.
        with suppress(OSError), open(os.path.join(folder, f"memory-guard-{_own_group_id()}"), "w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # a guard has the lock until it ends
            if os.fstat(lock.fileno()).st_nlink:
                command = [sys.executable, "-I", "-S", __file__, os.fspath(folder)]
                subprocess.run(command, stdin=subprocess.DEVNULL, pass_fds=[lock.fileno()], check=False)
        time.sleep(RESTART_S)


class Guard:
    """Watches the memory. `root` has the folders `proc` and `sys`, from which the sizes are read."""

    def __init__(self, folder: str, root: str = "/") -> None:
        self._folder = folder
        self._root = root
        self._own_group = _group_of(root, "self")
        self._used: dict[str, int] = {}
        """By file: how much each executor of this control group used at the last check."""
        self._executor_of: dict[str, str] = {}
        """By file: the executor to which the process belongs."""
        self._kernel_kills = _kernel_kills(root)
        self._awaits_end_until = 0.0
        self._kernel_frees_until = 0.0
        """Until then, the memory of a process that the kernel has killed may still count as used."""

    def run(self) -> None:
        """Work until there are no executors in this control group."""
        while True:
            executors = self._executors()
            if not self._used:
                return
            free_memory = self.free_memory()
            if free_memory.left < 0:
                has_ended = self._end_largest(executors, free_memory)
                time.sleep(SHORTEST_POLL_S if has_ended else LONGEST_POLL_S)
            else:
                time.sleep(min(max(free_memory.left / FASTEST_GROWTH, SHORTEST_POLL_S), LONGEST_POLL_S))

    def free_memory(self) -> FreeMemory:
        """Return the free memory of the machine or of the control group that has least left."""
        machine = _table(f"{self._root}/proc/meminfo")
        found = [FreeMemory(1024 * machine["MemAvailable"], 1024 * machine["MemTotal"])]
        for limit in _limits(self._root):  # they change, as with `docker update`
            # A sandbox may show a limit without statistics. The file cache would then count as used.
            with suppress(OSError):
                used = _used_of(limit, 1024 * machine.get("SReclaimable", 0))
                found.append(FreeMemory(limit.total - used, limit.total, limit.group))
        usable = [FreeMemory(free - _reserve_of(total), total, group) for free, total, group in found]
        return min(usable, key=lambda each: each.left)

    def _executors(self) -> dict[str, int]:
        """Return the process id of each living executor, by its file. Note which ones the kernel killed."""
        living, ended = {}, []
        self._executor_of.clear()
        for name in os.listdir(self._folder) if os.path.isdir(self._folder) else ():
            if name.endswith(SUFFIX):
                path = os.path.join(self._folder, name)
                with suppress(OSError, ValueError), open(path) as file:
                    first_line = file.readline().split()
                    pid, start = map(int, first_line[:2])
                    self._executor_of[path] = "".join(first_line[2:]) or path
                    if _start_of(pid) == start:
                        living[path] = pid
                    elif path in self._used:
                        ended.append(path)
        kills = _kernel_kills(self._root)
        if kills > self._kernel_kills:
            self._awaits_end_until = time.monotonic() + DYING_S
            self._kernel_frees_until = self._awaits_end_until
        if ended and time.monotonic() < self._awaits_end_until:
            self._awaits_end_until = 0.0
            for path in ended:
                _note(path, self._used[path], self.free_memory().total)
        self._kernel_kills = kills
        # A dying process has no size, and version 1 of control groups shows it in the topmost group.
        self._used = {
            path: private_bytes(pid) or self._used.get(path, 0)
            for path, pid in living.items()
            if path in self._used or _group_of(self._root, pid) == self._own_group
        }
        return living

    def _kernel_has_just_killed(self) -> bool:
        """Return whether a process that the kernel has killed may still hold its memory.

        That process has no size while it dies, so the largest executor would be an innocent one.
        """
        is_new = _kernel_kills(self._root) > self._kernel_kills
        return is_new or time.monotonic() < self._kernel_frees_until

    def _end_largest(self, executors: dict[str, int], free_memory: FreeMemory) -> bool:
        """Kill the largest process of the largest executor that counts against the limit, with its children.

        Returns False if other processes use the memory, if that executor has another guard, or if the kernel
        has just killed a process.
        """
        sizes: dict[int, int] = {}
        children: dict[int, list[int]] = {}
        for pid in [int(name) for name in os.listdir("/proc") if name.isdecimal()]:
            with suppress(OSError):
                children.setdefault(int(_stat(pid)[1]), []).append(pid)
                if free_memory.group is None or _is_within(_group_of(self._root, pid), free_memory.group):
                    sizes[pid] = private_bytes(pid)
        families = {path: [*_family(pid, children)] for path, pid in executors.items()}
        used = {path: sum(sizes.pop(pid, 0) for pid in family) for path, family in families.items()}
        totals = Counter[str]()
        for path, size in used.items():
            totals[self._executor_of[path]] += size
        largest = max(used, key=lambda path: (totals[self._executor_of[path]], used[path]))
        total = totals[self._executor_of[largest]]
        if largest not in self._used or total < max(SMALL_BYTES, max(sizes.values(), default=0) // 2):
            return False
        if self._kernel_has_just_killed():
            return False
        _note(largest, used[largest], free_memory.total)
        del self._used[largest]
        starts = {pid: _start_of(pid) for pid in families[largest]}
        for pid in starts:
            with suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        deadline = time.monotonic() + END_S
        while time.monotonic() < deadline and any(_holds_memory(pid, start) for pid, start in starts.items()):
            time.sleep(SHORTEST_POLL_S)
        return True


def _note(path: str, used: int, total: int) -> None:
    with suppress(OSError), open(path, "a") as file:
        file.write(f"out of memory: its executor used {used / 1e9:.1f} GB of {total / 1e9:.1f} GB")


def _membership(root: str, pid: int | str) -> tuple[bool, ControlGroup]:
    """Return whether the memory control group of a process is of version 1, and the group. Raises OSError."""
    with open(f"{root}/proc/{pid}/cgroup") as file:
        rows = [line.rstrip("\n").split(":", 2) for line in file]
    paths = {name: path for _, names, path in rows for name in names.split(",")}
    path = paths.get("memory", paths.get("", ""))
    return "memory" in paths, tuple(part for part in path.split("/") if part)


def _group_of(root: str, pid: int | str) -> ControlGroup:
    """Return the memory control group of a process; the topmost one if it is not known."""
    with suppress(OSError):
        return _membership(root, pid)[1]
    return ()


def _is_within(inner: ControlGroup, outer: ControlGroup) -> bool:
    # The path of a process outside of this one's cgroup namespace begins with "..".
    return inner[: len(outer)] == outer and ".." not in inner[len(outer) :]


def _own_group_id() -> str:
    namespace = ""
    with suppress(OSError):  # two namespaces have the same paths for different groups
        namespace = os.readlink("/proc/self/ns/cgroup")
    return f"{zlib.crc32(os.fsencode('/'.join([namespace, *_group_of('/', 'self')]))):08x}"


def _limits(root: str) -> Iterator[MemoryLimit]:
    """Yield each memory limit of this process."""
    try:
        is_first_version, group = _membership(root, "self")
    except OSError:  # a kernel without control groups
        return
    mount = "sys/fs/cgroup/memory" if is_first_version else "sys/fs/cgroup"
    # Above memory.high, the kernel almost stops all processes of the group.
    files = ["memory.limit_in_bytes"] if is_first_version else ["memory.max", "memory.high"]
    for depth in range(len(group) + 1):  # in a container, only the first folder may exist
        folder = "/".join([root, mount, *group[:depth]])
        totals = []
        for name in files:
            with suppress(OSError, ValueError):  # there is none, or it is "max"
                totals.append(_number(f"{folder}/{name}"))
        if is_first_version:  # this includes the parents that a container cannot see, as on ECS
            with suppress(OSError, KeyError):
                totals.append(_table(f"{folder}/memory.stat")["hierarchical_memory_limit"])
        if (total := min(totals, default=NO_LIMIT)) < NO_LIMIT:
            yield MemoryLimit(total, group[:depth], folder, is_first_version)


def _used_of(limit: MemoryLimit, reclaimable_on_machine: int) -> int:
    """Return the bytes that count against a limit, without those that the kernel can free. Raises OSError.

    Version 1 does not say how much of a group's kernel memory is cache, such as directory entries. It is at
    most `reclaimable_on_machine`.
    """
    sizes = _table(f"{limit.folder}/memory.stat")
    if not limit.is_first_version:
        cached = sum(sizes.get(name, 0) for name in ("inactive_file", "active_file", "slab_reclaimable"))
        return _number(f"{limit.folder}/memory.current") - cached
    cached = sizes.get("total_inactive_file", 0) + sizes.get("total_active_file", 0)
    with suppress(OSError):  # the kernel may not count its own memory
        cached += min(_number(f"{limit.folder}/memory.kmem.usage_in_bytes"), reclaimable_on_machine)
    return _number(f"{limit.folder}/memory.usage_in_bytes") - cached


def usable_memory(root: str = "/") -> int:
    """Return the bytes of the machine, or the lowest limit of this process's control groups."""
    return min([1024 * _table(f"{root}/proc/meminfo")["MemTotal"], *(limit.total for limit in _limits(root))])


def spare_memory(cores: int) -> int:
    """Return the bytes that calls can use on this node, unless other programs take them."""
    total = usable_memory()
    return max(SMALL_BYTES, int(total - _reserve_of(total)) - GROUP_BYTES - cores * EXECUTOR_BYTES)


def _reserve_of(total: int) -> float:
    """Return the bytes that stay free."""
    rays_part = 0.0
    if os.environ.get("RAY_memory_monitor_refresh_ms") != "0":  # noqa: SIM112
        rays_part = 1 - float(os.environ.get("RAY_memory_usage_threshold") or RAY_THRESHOLD)  # noqa: SIM112
    return total * rays_part + min(total * RESERVE, MAX_RESERVE)


def _kernel_kills(root: str) -> int:
    """Return how many processes the kernel has killed because memory ran out."""
    with suppress(OSError):  # sandboxes such as gVisor lack the file
        return _table(f"{root}/proc/vmstat").get("oom_kill", 0)
    return 0


def _number(path: str) -> int:
    with open(path) as file:
        return int(file.read())


def _table(path: str) -> dict[str, int]:
    """Return the numbers in a file of the kernel by their names."""
    with open(path) as file:
        rows = [line.split() for line in file]
    return {row[0].rstrip(":"): int(row[1]) for row in rows}


def _family(pid: int, children: dict[int, list[int]]) -> Iterator[int]:
    yield pid
    for child in children.get(pid, ()):
        yield from _family(child, children)


def _stat(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat from the third on (proc(5)); the second may contain spaces."""
    with open(f"/proc/{pid}/stat") as file:
        return file.read().rpartition(")")[2].split()


def _start_of(pid: int) -> int:
    """Return when a process started; 0 if it has ended."""
    with suppress(OSError):
        fields = _stat(pid)
        return 0 if fields[0] in "ZX" else int(fields[19])
    return 0


def _holds_memory(pid: int, start: int) -> bool:
    """Return whether a killed process, or one of its threads, is still there."""
    with suppress(OSError):
        return int(_stat(pid)[19]) == start and (
            _start_of(pid) > 0 or len(os.listdir(f"/proc/{pid}/task")) > 1
        )
    return False


def private_bytes(pid: int) -> int:
    """Return the bytes that the end of a process frees; shared memory may stay."""
    with suppress(OSError), open(f"/proc/{pid}/statm") as file:
        _, resident, shared, *_ = map(int, file.read().split())
        return (resident - shared) * os.sysconf("SC_PAGE_SIZE")
    return 0


if __name__ == "__main__":
    if os.fork():  # else functions that wait for all children of their process would wait for this one
        os._exit(0)
    os.setsid()
    Guard(sys.argv[1]).run()
