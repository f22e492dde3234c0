"""The jobs that have waited under another Python run when the group goes back to that of its store."""

from __future__ import annotations

from pathlib import Path

import pytest

import ray_sched
from tests import commands
from tests.addresses import module_address
from tests.apps.shop import running_group
from tests.deploy.played.image import OTHER_PYTHON
from tests.released.old_stores import VERSIONS, changes_python, unpack, wait_until_held
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, changes_python]

HOST = module_address(__name__)
RESULTS = {
    "named": 36,
    "for a waiting job": 36**2,
    "classes": (True, True, 101, 101),
    "function as argument": 102,
    "closure 2": 4,
    "private setup": 3,
    "dag": 16,
    "deleted dag": 81,
}


@pytest.mark.skipif(not OTHER_PYTHON.exists(), reason="it needs .venv-lowest: run `make prepare`")
def test_no_job_is_lost_on_the_way(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unpack(VERSIONS[-1], tmp_path)
    monkeypatch.setenv("SHOP_DATABASE", str(tmp_path / "django.db"))
    with running_group(HOST, tmp_path) as group:
        with ray_sched.connect(HOST, timeout_s=WAIT_S) as client:
            ids = {name: client.get("ids")[f"waiting {name}"] for name in RESULTS}
            client.limit("gate", concurrency=100)
            for name in RESULTS.keys() - {"for a waiting job"}:
                wait_until_held(group, ids[name])
        group.down()

        monkeypatch.setattr(commands, "RAY_SCHED", [str(OTHER_PYTHON), *commands.RAY_SCHED[1:]])
        monkeypatch.setattr("ray_sched.serialization.pickling.executors_python", None)  # for its undo
        group.up()
        assert "warning" not in "".join(group.lines)
        with ray_sched.connect(HOST, timeout_s=WAIT_S) as client:
            assert {name: client.future(id).result(WAIT_S) for name, id in ids.items()} == RESULTS
            attempts = {job.id: job.attempts for job in client.jobs(state="done")}
            assert {attempts[id] for id in ids.values()} == {1}
