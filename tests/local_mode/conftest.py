"""Local groups. `make test-local` runs these tests in Ray's own local mode, too."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import ray_sched.local
from ray_sched.cluster.group import Group
from ray_sched.config import Config
from tests.addresses import new_address

STOP_S = 30.0
BASE = Config().replace(
    **{"gossip.period_s": 0.3, "constants.status_period_s": 0.5, "constants.flush_period_s": 0.1}
)


@pytest.fixture(scope="package")
def group() -> Iterator[Group]:
    """A group that runs during all tests, so that Ray does, too."""
    group = ray_sched.local.start(BASE.replace(host=new_address()))
    yield group
    ray_sched.local.stop(group, STOP_S)
