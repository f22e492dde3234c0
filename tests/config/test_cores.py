"""How many cores a process may use."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from ray_sched.config.cores import usable_cores


def write(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)


@pytest.fixture(autouse=True)
def eight_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(8)))


def test_affinity_counts_if_there_are_no_cgroups(tmp_path: Path) -> None:
    assert usable_cores(tmp_path) == 8


@pytest.mark.parametrize(
    ("limit", "cores"), [("max 100000", 8), ("250000 100000", 2), ("50000 100000", 1), ("9900000 100000", 8)]
)
def test_a_limit_of_a_group_above_counts(tmp_path: Path, limit: str, cores: int) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/user/job\n")
    write(tmp_path / "sys/fs/cgroup/user/cpu.max", limit)
    write(tmp_path / "sys/fs/cgroup/user/job/cpu.max", "max 100000")
    assert usable_cores(tmp_path) == cores


def test_in_a_container_the_limit_is_at_the_top(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "0::/docker/1234\n")
    write(tmp_path / "sys/fs/cgroup/cpu.max", "300000 100000")
    assert usable_cores(tmp_path) == 3


def test_the_first_version_of_cgroups(tmp_path: Path) -> None:
    write(tmp_path / "proc/self/cgroup", "4:memory:/job\n3:cpu,cpuacct:/job\n")
    write(tmp_path / "sys/fs/cgroup/cpu,cpuacct/job/cpu.cfs_quota_us", "400000")
    write(tmp_path / "sys/fs/cgroup/cpu,cpuacct/job/cpu.cfs_period_us", "100000")
    assert usable_cores(tmp_path) == 4
