"""The Ingress knows for how long calls have waited without any executor of their kind."""

from __future__ import annotations

import pytest

from ray_sched.cluster.messages import SupplyOfKind
from tests.world.group import Group


def test_the_time_counts_until_an_executor_comes() -> None:
    group = Group(0)
    group.handler.on_supply({"cpu": SupplyOfKind(wanted=1)})
    group.call("f")
    group.handler.tick(group.now)
    before = group.handler.unserved_kinds(group.now)["cpu"]
    group.now += 100.0
    group.handler.tick(group.now)
    assert group.handler.unserved_kinds(group.now) == {"cpu": pytest.approx(before + 100.0)}
    group.join(0)
    for _ in range(50):  # these wait, too, but for a busy executor
        group.call("f")
    group.handler.tick(group.now)
    assert group.handler.waiting_calls and not group.handler.unserved_kinds(group.now)
