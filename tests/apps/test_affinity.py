"""The option `affinity` for the functions of an app."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

MODELS = """
import ray_sched
from ray_sched.runtime import nesting

@ray_sched.function(name="own_affinity", affinity="declared")
def own_affinity():
    return nesting.current().requests[0].header.options.affinity
"""


def test_a_caller_overrides_the_value_of_the_release(
    group: RunningGroup, client: Client, tmp_path: Path
) -> None:
    project = Project(tmp_path, group.host)
    project.write({"models.py": MODELS})
    project.command("deploy", "models")
    function = client.function("own_affinity")
    assert function().result() == "declared"
    assert function.options(affinity="chosen").enqueue().result() == "chosen"
    assert function.options(affinity=None)().result() == ""
