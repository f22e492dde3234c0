"""How an executor replaces a process that has died."""

import itertools
import os
import socket
import subprocess
import threading
import time

import pytest

from ray_sched.executor.pool import processes
from ray_sched.executor.pool.control import ControlChannel, ToActor
from ray_sched.executor.pool.processes import MAX_FAILED_STARTS, ProcessEvents, ProcessPool
from tests.executor.bench import failure
from tests.waiting import WAIT_S, eventually

KEY = "a" * 16


class FakeForks:
    """Its processes exit at once. The first `failures` of them do so before they have started."""

    def __init__(self):
        self.times = []
        self.failures = 0
        self.child = subprocess.Popen(["true"], start_new_session=True)  # the pool may kill this id

    def fork(self, files):
        self.times.append(time.monotonic())
        channel = ControlChannel(socket.socket(fileno=os.dup(files[0])))
        next(channel.messages())
        if len(self.times) > self.failures:
            channel.send(ToActor.STARTED, self.child.pid, False)
        channel.close()

    def close(self):
        self.child.wait()


@pytest.fixture
def forks():
    return FakeForks()


@pytest.fixture
def gave_up():
    return threading.Event()


@pytest.fixture
def pool(forks, gave_up, tmp_path):
    events = ProcessEvents(print, print, print, gave_up.set, lambda key: False)
    pool = ProcessPool(forks, lambda key, follows_crash: None, tmp_path.joinpath, events, WAIT_S)
    yield pool
    pool.stop(WAIT_S)


def test_a_process_that_crashes_after_each_start_is_replaced_ever_more_slowly(pool, forks, gave_up):
    pool.process_for(KEY)
    eventually(lambda: len(forks.times) >= 4)
    gaps = [later - earlier for earlier, later in itertools.pairwise(forks.times[:4])]
    assert all(gap >= least for gap, least in zip(gaps, [0.0, 0.2, 0.4], strict=True)), gaps
    assert not gave_up.is_set()


def test_a_stop_does_not_wait_for_the_delay(pool, forks, monkeypatch):
    monkeypatch.setattr(processes, "RESTART_BACKOFF", processes.Backoff(3600.0, 3600.0))
    pool.process_for(KEY)
    eventually(lambda: len(forks.times) == 2)
    second = pool.processes[KEY]
    pool.stop(WAIT_S)
    assert second.exited.is_set() and len(forks.times) == 2


def test_the_executor_gives_up_if_a_process_never_starts(pool, forks, gave_up):
    forks.failures = 1000
    pool.process_for(KEY)
    assert gave_up.wait(WAIT_S) and len(forks.times) == MAX_FAILED_STARTS


def test_starts_that_fail_together_count_as_one_failure(pool, forks, gave_up):
    """A fork server that dies takes all its pending requests with it."""
    forks.failures = MAX_FAILED_STARTS
    with pool._lock:
        for digit in range(MAX_FAILED_STARTS):
            pool.process_for(str(digit) * 16)
    eventually(lambda: gave_up.is_set() or len(forks.times) > 2 * MAX_FAILED_STARTS)
    assert not gave_up.is_set()


def test_calls_that_crash_their_processes_delay_no_successor(bench, start, monkeypatch):
    monkeypatch.setattr(processes, "RESTART_BACKOFF", processes.Backoff(3600.0, 3600.0))
    start(WAIT_S)
    bench.register("crash", lambda _: os._exit(1))
    for _ in range(3):
        assert "exited" in failure(bench.result(bench.call("crash")))[0]
