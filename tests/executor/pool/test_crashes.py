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
    """Its processes exit at once. Those whose numbers are `failing` do so before they have started."""

    def __init__(self):
        self.times = []
        self.follows_crash = []
        self.failing = ()
        self.child = subprocess.Popen(["true"], start_new_session=True)  # the pool may kill this id

    def fork(self, files):
        number = len(self.times)
        channel = ControlChannel(socket.socket(fileno=os.dup(files[0])))
        self.follows_crash += next(channel.messages())
        self.times.append(time.monotonic())
        if number not in self.failing:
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
    pool = ProcessPool(forks, lambda key, follows_crash: follows_crash, tmp_path.joinpath, events, WAIT_S)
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
    forks.failing = range(1000)
    pool.process_for(KEY)
    assert gave_up.wait(WAIT_S) and len(forks.times) == MAX_FAILED_STARTS


def test_a_successor_knows_of_a_crash_also_after_a_failed_start(pool, forks):
    """Without a journal, it would otherwise report that no earlier run has started."""
    forks.failing = {0, 2}
    pool.process_for(KEY)
    eventually(lambda: len(forks.times) >= 4)
    assert forks.follows_crash[:4] == [False, False, True, True]


def test_starts_that_fail_together_count_as_one_failure(pool, forks, gave_up):
    """A fork server that dies takes all its pending requests with it."""
    forks.failing = range(MAX_FAILED_STARTS)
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
