"""Which groups a client connects to."""

from __future__ import annotations

import pytest

import ray_sched
from ray_sched.errors import ConfigError
from ray_sched.wire.ports import CONNECT
from ray_sched.wire.versions import UNNUMBERED_GREETING
from tests.client.conftest import IP, KVS_IP, LOCAL_IP, FakeScheduler
from tests.waiting import WAIT_S


@pytest.mark.parametrize(
    ("about", "error"),
    [
        ("3.12 0.7.0 owns-calls jobs", r"runs ray_sched 0\.7\.0 \(protocol 1\); upgrade the group on"),
        ("3.12 9.0.0 protocol=99", r"runs ray_sched 9\.0\.0 \(protocol 99\); upgrade this process"),
    ],
)
def test_a_group_with_another_protocol_is_refused(scheduler: FakeScheduler, about: str, error: str) -> None:
    def greet(request: list[bytes]) -> list[bytes]:
        is_understood = "protocol=" in about or request == [UNNUMBERED_GREETING]
        return [KVS_IP.encode(), about.encode()] if is_understood else [KVS_IP.encode()]

    scheduler.answers[CONNECT] = greet
    with pytest.raises(ConfigError, match=error) as raised:
        ray_sched.connect(IP, local_ip=LOCAL_IP, timeout_s=WAIT_S)
    assert f"this process runs ray_sched {ray_sched.__version__}" in str(raised.value)
