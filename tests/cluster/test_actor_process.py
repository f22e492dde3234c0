"""The set-up of an actor's process."""

from __future__ import annotations

import logging
import os
import resource
import subprocess
import sys
from collections.abc import Iterator

import psutil
import pytest

from ray_sched.cluster.actor_process import log_reached_file_limit, lower_priority
from ray_sched.ray_access.processes import raise_file_limit


def test_an_actor_that_may_not_lower_its_priority_logs_that_and_goes_on(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def forbidden(which: int, who: int, priority: int) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "setpriority", forbidden)
    with caplog.at_level(logging.WARNING):
        lower_priority(0)
        assert not caplog.text
        lower_priority(5)
    assert "cannot lower the priority" in caplog.text


@pytest.fixture
def hard_limit() -> Iterator[int]:
    """Lowers the soft limit of open files, and returns the hard one."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, psutil.Process().num_fds() + 256), hard))
    yield hard
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_an_actor_may_open_more_files_than_the_soft_limit_allows(hard_limit: int) -> None:
    raise_file_limit()
    assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(hard_limit, 65_536), hard_limit)


def test_a_reached_limit_of_open_files_is_logged(hard_limit: int, caplog: pytest.LogCaptureFixture) -> None:
    opened = []
    log_reached_file_limit()
    assert not caplog.text
    with pytest.raises(OSError, match="Too many open files"):
        while True:
            opened.append(os.dup(0))
    log_reached_file_limit()
    for file in opened:
        os.close(file)
    assert f"limit of {resource.getrlimit(resource.RLIMIT_NOFILE)[0]} open files" in caplog.text


@pytest.mark.parametrize("nice", [0, 15])
@pytest.mark.slow
def test_an_actor_starts_a_session_unless_it_has_a_positive_niceness(nice: int) -> None:
    code = f"""
import os
from ray_sched.cluster.actor_process import take_own_share
os.setpgid(0, 0)  # as Ray's workers do
is_nice = os.nice({nice}) > 0
take_own_share()
assert (os.getsid(0) == os.getpid()) != is_nice
assert os.getpgid(0) == os.getpid(), "Ray ends this group with the actor"
"""
    # The shell stands for Ray's node. The process group of pytest may lie outside of its container.
    command = ["sh", "-c", '"$@"; exit', "sh", sys.executable, "-c", code]
    assert subprocess.run(command, timeout=120, check=False, start_new_session=True).returncode == 0
