from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ray_sched.core.cloudburst import handed_over_calls
from ray_sched.scheduler import draining_dags
from tests.cloudburst.cluster import Cluster
from tests.cloudburst.programs import PERIOD_S


@pytest.fixture
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """The fakes have shorter periods than the real programs, and so have the waits that depend on them."""
    monkeypatch.setattr(handed_over_calls, "ANNA_GOSSIP_S", 0.0)
    monkeypatch.setattr(draining_dags, "IDLE_S", 4 * PERIOD_S)
    with Cluster(tmp_path) as cluster:
        yield cluster
