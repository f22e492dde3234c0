"""Which groups a client connects to."""

from __future__ import annotations

from contextlib import closing

import pytest

import ray_sched
from ray_sched.errors import BadMessageError, ConfigError
from ray_sched.wire.ports import CONNECT
from ray_sched.wire.versions import PYTHON
from tests.client.conftest import IP, KVS_IP, LOCAL_IP, FakeScheduler
from tests.waiting import WAIT_S


@pytest.mark.parametrize("words", ["owns-calls", "owns-calls jobs only-ours options=retries"])
def test_a_group_between_0_2_and_0_3_has_to_be_upgraded_first(scheduler: FakeScheduler, words: str) -> None:
    scheduler.reply(CONNECT, KVS_IP.encode(), f"3.12 0.2.0 {words}".encode())
    with pytest.raises(ConfigError, match="upgrade the group first"):
        ray_sched.connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)


def test_a_group_of_0_4_cannot_pause(scheduler: FakeScheduler) -> None:
    about = f"{PYTHON} 0.4.0 owns-calls jobs only-ours blocks options=retries"
    scheduler.reply(CONNECT, KVS_IP.encode(), about.encode())
    with (
        closing(ray_sched.connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)) as client,
        pytest.raises(BadMessageError, match="does not support pausing: upgrade it"),
    ):
        client.pause("shop")
