"""One group for all tests of apps."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.addresses import new_address
from tests.apps.shop import RunningGroup, running_group
from tests.commands import PATIENCE_S


@pytest.fixture(scope="package")
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningGroup]:
    with running_group(new_address(), tmp_path_factory.mktemp("apps")) as running:
        yield running


@pytest.fixture
def client(group: RunningGroup) -> Iterator[Client]:
    client = ray_sched.connect(group.host, timeout_s=PATIENCE_S)  # actors restart
    yield client
    for app in {release.app for release in client.apps() if release.state in ("serving", "starting")}:
        client.remove(app)
    client.close()
