"""Actors poll for signals less often than Ray's other workers, and still notice them."""

from __future__ import annotations

import os
import re
import select
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
import ray

from ray_sched.cluster import signal_polling
from ray_sched.cluster.group import Group
from tests.commands import runs
from tests.waiting import WAIT_S, eventually

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.skipif(os.uname().machine != "x86_64", reason="Ray keeps its rate on this processor"),
]


def one_shot_timers(pid: int) -> int:
    count = 0
    for info in Path(f"/proc/{pid}/fdinfo").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            for source, events in re.findall(r"tfd: +(\d+) events: +(\w+)", info.read_text()):
                if int(events, 16) & select.EPOLLONESHOT:
                    count += "timerfd" in os.readlink(f"/proc/{pid}/fd/{source}")
    return count


def test_each_actor_of_a_group_has_a_throttled_timer(group: Group) -> None:
    pids = [answer["pid"] for answer in group.status().values() if "pid" in answer]
    assert len(pids) > 5
    eventually(lambda: all(map(one_shot_timers, pids)))


def test_a_throttled_actor_answers_calls_and_exits_at_sigterm(cluster: str) -> None:
    @ray.remote(num_cpus=0)
    class Actor:
        def __init__(self):
            signal_polling.slow_down()

        def pid(self):
            return os.getpid()

    actor = Actor.remote()
    process = psutil.Process(ray.get(actor.pid.remote(), timeout=WAIT_S))
    eventually(lambda: one_shot_timers(process.pid))
    assert ray.get(actor.pid.remote(), timeout=WAIT_S) == process.pid
    # The first poll must be over, so that only a repeated one can notice the signal.
    time.sleep(2 * signal_polling.PERIOD_S)
    process.terminate()
    eventually(lambda: not runs(process), "the idle actor exits")
