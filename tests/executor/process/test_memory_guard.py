"""Only the executor that uses up the memory is ended."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from subprocess import PIPE
from threading import Thread
from types import SimpleNamespace

import pytest

from ray_sched.executor.process import memory_guard
from ray_sched.executor.process.memory_guard import FreeMemory, Guard
from tests.executor.bench import Bench
from tests.memory_limit import memory_limit
from tests.waiting import WAIT_S

SIZE = 2**30
EXECUTOR = """
import sys, threading, time
from pathlib import Path
from ray_sched.executor.process import memory_guard
path = Path(sys.argv[1])
print(memory_guard.register(path), flush=True)
threading.Thread(target=memory_guard.keep, args=(path.parent,), daemon=True).start()
exec(sys.stdin.readline())
time.sleep(1000)
"""
GREEDY = {
    "without letting other threads run": "b'x' * 2**31",
    "in small steps": "[b'x' * 100_000 for _ in range(20_000)]",
    "in a process of its own": "import os; os.fork() or b'x' * 2**31",
}


GIB = 2**30
MACHINE = {"proc/meminfo": "MemTotal: 67108864 kB\nMemAvailable: 33554432 kB\n", "proc/self/cgroup": ""}
NEW = {
    "proc/self/cgroup": "0::/a/b\n",
    "sys/fs/cgroup/a/memory.max": f"{10 * GIB}\n",
    "sys/fs/cgroup/a/memory.current": f"{6 * GIB}\n",
    "sys/fs/cgroup/a/memory.stat": f"inactive_file {GIB}\nactive_file {GIB}\nslab_reclaimable {GIB}\n",
    "sys/fs/cgroup/a/b/memory.max": "max\n",
}
HIGH = {**NEW, "sys/fs/cgroup/a/memory.high": f"{8 * GIB}\n"}
IN_CONTAINER = {
    "proc/self/cgroup": "5:cpu:/docker/1\n4:memory:/docker/1\n0::/\n",
    "sys/fs/cgroup/memory/memory.limit_in_bytes": f"{10 * GIB}\n",
    "sys/fs/cgroup/memory/memory.usage_in_bytes": f"{6 * GIB}\n",
    "sys/fs/cgroup/memory/memory.stat": f"inactive_file 0\ntotal_inactive_file {GIB}\ntotal_active_file 0\n",
}
BELOW_HIDDEN_PARENT = {
    **IN_CONTAINER,
    "sys/fs/cgroup/memory/memory.limit_in_bytes": "9223372036854771712\n",
    "sys/fs/cgroup/memory/memory.stat": f"hierarchical_memory_limit {10 * GIB}\ntotal_active_file {GIB}\n",
}


def with_kernel_memory(reclaimable_on_machine: int) -> dict[str, str]:
    return {
        **IN_CONTAINER,
        "sys/fs/cgroup/memory/memory.kmem.usage_in_bytes": f"{3 * GIB}\n",
        "proc/meminfo": f"{MACHINE['proc/meminfo']}SReclaimable: {reclaimable_on_machine // 1024} kB\n",
    }


def play(root: Path, files: dict[str, str]) -> None:
    for name, content in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(content)


@pytest.mark.parametrize(
    ("files", "monitor", "free_memory", "total"),
    [
        ({}, "0", 31, 64),
        ({}, "250", 31 - 3.2, 64),
        (NEW, "0", 6.5, 10),
        (HIGH, "0", 4.6, 8),
        (IN_CONTAINER, "0", 4.5, 10),
        (BELOW_HIDDEN_PARENT, "0", 4.5, 10),
        (with_kernel_memory(5 * GIB), "0", 7.5, 10),
        (with_kernel_memory(GIB), "0", 5.5, 10),
        ({name: text for name, text in IN_CONTAINER.items() if not name.endswith(".stat")}, "0", 31, 64),
    ],
    ids=[
        "machine",
        "with Ray's monitor",
        "version 2",
        "memory.high",
        "version 1",
        "hidden parent",
        "directory entries",
        "page tables",
        "sandbox",
    ],
)
def test_the_smallest_limit_counts(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    files: dict[str, str],
    monitor: str,
    free_memory: float,
    total: int,
) -> None:
    monkeypatch.setenv("RAY_memory_monitor_refresh_ms", monitor)
    monkeypatch.delenv("RAY_memory_usage_threshold", raising=False)
    play(tmp_path, {**MACHINE, **files})
    found, size, _ = Guard("", str(tmp_path)).free_memory()
    assert (found / GIB, size / GIB) == (pytest.approx(free_memory), total)


@pytest.mark.parametrize(
    ("files", "limit", "none"),
    [(NEW, "a/memory.max", "max"), (IN_CONTAINER, "memory/memory.limit_in_bytes", 2**63 - 4096)],
    ids=["version 2", "version 1"],
)
def test_the_present_limit_counts(tmp_path: Path, files: dict[str, str], limit: str, none: object) -> None:
    play(tmp_path, {**MACHINE, **files})
    guard = Guard("", str(tmp_path))
    for written, total in [(20 * GIB, 20), (none, 64), (8 * GIB, 8)]:
        play(tmp_path, {f"sys/fs/cgroup/{limit}": f"{written}\n"})
        assert guard.free_memory().total == memory_guard.usable_memory(str(tmp_path)) == total * GIB


def test_calls_may_reserve_the_memory_of_a_raised_limit(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory_guard, "usable_memory", lambda: 2 * GIB)
    bench.start(config=bench.config.replace(**{"constants.status_period_s": 0.1}))
    assert 0 < bench.statuses()[0].memory_bytes < 2 * GIB
    monkeypatch.setattr(memory_guard, "usable_memory", lambda: 800 * GIB)
    bench.statuses(lambda status: status.memory_bytes > 600 * GIB)


@pytest.mark.parametrize(
    ("full", "guarded", "ended"),
    [("jobs/a", "a", ["a"]), ("jobs/a", "b", []), ("jobs", "a", []), ("jobs", "b", ["b"])],
)
def test_a_guard_ends_only_its_own_executor_and_only_the_largest_in_the_full_group(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, full: str, guarded: str, ended: list[str]
) -> None:
    monkeypatch.setenv("RAY_memory_monitor_refresh_ms", "0")
    limit = {"memory.max": f"{10 * GIB}", "memory.current": f"{10 * GIB}", "memory.stat": ""}
    play(tmp_path, {f"sys/fs/cgroup/{full}/{name}": content for name, content in limit.items()})
    play(tmp_path, {**MACHINE, "proc/self/cgroup": f"0::/jobs/{guarded}\n"})
    with subprocess.Popen(["cat"], stdin=PIPE) as small, subprocess.Popen(["cat"], stdin=PIPE) as large:
        executors = {"a": small, "b": large}
        sizes = {small.pid: GIB, large.pid: 8 * GIB}
        monkeypatch.setattr(memory_guard, "private_bytes", lambda pid: sizes.get(pid, 0))
        for name, process in executors.items():
            identity = f"{process.pid} {memory_guard._start_of(process.pid)}\n"
            play(tmp_path, {f"proc/{process.pid}/cgroup": f"0::/jobs/{name}\n", f"{name}.memory": identity})

        def end_after_one_look(seconds: float) -> None:
            raise InterruptedError

        monkeypatch.setattr(memory_guard, "time", SimpleNamespace(sleep=end_after_one_look, monotonic=float))
        with pytest.raises(InterruptedError):
            Guard(str(tmp_path), str(tmp_path)).run()
        for name, process in executors.items():
            process.terminate()
            assert (process.wait(WAIT_S) == -9) == (name in ended)


def test_each_control_group_has_a_guard(monkeypatch: pytest.MonkeyPatch) -> None:
    own = memory_guard._own_group_id()
    monkeypatch.setattr(memory_guard, "_group_of", lambda root, pid: ("another", "job"))
    assert memory_guard._own_group_id() != own


def test_a_small_executor_is_not_the_cause_unless_the_kernel_killed_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, kills = tmp_path / "a.memory", [3]
    monkeypatch.setattr(memory_guard, "_kernel_kills", lambda root: kills[0])
    monkeypatch.setattr(
        Guard, "free_memory", lambda guard: FreeMemory(-1, 2 * GIB) if path.exists() else FreeMemory(0, 0)
    )
    monkeypatch.setattr(memory_guard, "LONGEST_POLL_S", 0.01)
    monkeypatch.setattr(memory_guard, "DYING_S", WAIT_S)
    with subprocess.Popen([sys.executable, "-c", EXECUTOR, path], stdin=PIPE, stdout=PIPE) as executor:
        assert executor.stdout is not None and executor.stdout.readline() == b"\n"
        guard = Thread(target=Guard(os.fspath(tmp_path)).run)
        guard.start()
        guard.join(0.2)
        assert guard.is_alive() and executor.poll() is None
        kills[0] += 1
        guard.join(0.2)  # the kernel counts the kill before the process has ended
        executor.kill()
    guard.join(WAIT_S)
    assert re.search(r"out of memory: its executor used 0\.\d GB of 2\.1 GB$", path.read_text())


def test_a_dying_executor_keeps_its_guard_and_its_size(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = {"_kernel_kills": 0, "_start_of": 7, "private_bytes": 10**9, "_group_of": ("job",)}
    for name in seen:
        monkeypatch.setattr(memory_guard, name, lambda *given, name=name: seen[name])
    monkeypatch.setattr(Guard, "free_memory", lambda guard: FreeMemory(GIB, 2 * GIB))
    changes = iter([{"_kernel_kills": 1, "private_bytes": 0, "_group_of": ()}, {"_start_of": 0}])
    clock = SimpleNamespace(sleep=lambda seconds: seen.update(next(changes)), monotonic=float)
    monkeypatch.setattr(memory_guard, "time", clock)
    play(tmp_path, {"a.memory": "12345 7\n"})
    Guard(str(tmp_path)).run()
    assert (tmp_path / "a.memory").read_text().endswith("its executor used 1.0 GB of 2.1 GB")


def test_no_executor_is_killed_while_the_kernel_frees_its_own_victim(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen = {"kills": 0, "now": 0.0}
    monkeypatch.setattr(memory_guard, "_kernel_kills", lambda root: seen["kills"])
    monkeypatch.setattr(memory_guard, "time", SimpleNamespace(sleep=float, monotonic=lambda: seen["now"]))
    with subprocess.Popen(["cat"], stdin=PIPE) as innocent:
        monkeypatch.setattr(memory_guard, "private_bytes", lambda pid: GIB if pid == innocent.pid else 0)
        play(tmp_path, {"a.memory": f"{innocent.pid} {memory_guard._start_of(innocent.pid)}\n"})
        guard, full = Guard(str(tmp_path)), FreeMemory(-1, 2 * GIB)
        executors = guard._executors()
        seen["kills"] += 1
        assert not guard._end_largest(executors, full)
        assert not guard._end_largest(guard._executors(), full)
        seen["now"] += memory_guard.DYING_S
        assert guard._end_largest(guard._executors(), full)
    assert innocent.returncode == -9


def test_the_processes_of_an_executor_count_together(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory_guard, "_kernel_kills", lambda root: 0)
    with ExitStack() as stack:
        small, large, alone = (stack.enter_context(subprocess.Popen(["cat"], stdin=PIPE)) for _ in range(3))
        sizes = {small.pid: 2 * GIB, large.pid: 3 * GIB, alone.pid: 4 * GIB}
        monkeypatch.setattr(memory_guard, "private_bytes", lambda pid: sizes.get(pid, 0))
        for pid, executor in zip(sizes, "aab", strict=True):
            (tmp_path / f"{pid}.memory").write_text(f"{pid} {memory_guard._start_of(pid)} {executor}\n")
        guard = Guard(str(tmp_path))
        assert guard._end_largest(guard._executors(), FreeMemory(-1, 10 * GIB))
    assert [each.returncode for each in (small, large, alone)] == [0, -9, 0]


@pytest.fixture
def limited() -> Iterator[list[str]]:
    with memory_limit(SIZE) as command:
        yield command


@pytest.mark.parametrize("way", GREEDY)
@pytest.mark.slow
def test_only_the_greedy_executor_ends(limited: list[str], tmp_path: Path, way: str) -> None:
    environment = {**os.environ, "RAY_memory_monitor_refresh_ms": "0"}
    with ExitStack() as stack:

        def start(name: str) -> subprocess.Popen[str]:
            process = subprocess.Popen(
                [*limited, sys.executable, "-c", EXECUTOR, str(tmp_path / f"{name}.memory")],
                env=environment,
                stdin=PIPE,
                stdout=PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def tell(process: subprocess.Popen[str], work: str) -> None:
            assert process.stdin is not None
            process.stdin.write(f"{work}\n")
            process.stdin.flush()

        others = [start("first"), start("second")]
        tell(others[0], "data = b'x' * 300_000_000")
        greedy = start("third")
        for process in (*others, greedy):
            assert process.stdout is not None
            assert process.stdout.readline() == "\n"
        tell(greedy, GREEDY[way])
        assert greedy.wait(WAIT_S) == -9
        successor = start("third")
        assert successor.stdout is not None
        reason = successor.stdout.readline()
        found = re.fullmatch(r"out of memory: its executor used (0\.\d) GB of 1\.1 GB\n", reason)
        assert found and 0.5 <= float(found[1]) <= 0.8, reason
        assert [process.poll() for process in (*others, successor)] == [None] * 3
