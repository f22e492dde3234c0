"""A group starts with the store of `write_old_release.py`, whose app pins Ray 2.53.0 and ray_sched 0.6.0."""

from __future__ import annotations

import gzip
import shutil
from pathlib import Path

import pytest
import ray

import ray_sched
from ray_sched.ray_access import running_groups
from tests.apps.shop import Project, running_group
from tests.commands import PATIENCE_S
from tests.waiting import eventually
from tests.wheels import write_wheel


@pytest.mark.cluster
@pytest.mark.nightly
def test_an_app_that_pins_ray_serves_after_an_upgrade_and_restarts_without_an_installation(
    ip: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check_job() -> None:
        with ray_sched.connect(ip, timeout_s=PATIENCE_S) as client:
            versions = client.function("versions").enqueue().result(PATIENCE_S)
        assert versions == ("1", ray.__version__, ray_sched.__file__)

    stored = Path(__file__).with_name("old_release.db.gz").read_bytes()
    (tmp_path / "store.db").write_bytes(gzip.decompress(stored))
    wheel = write_wheel(tmp_path, "flavour", "1")
    monkeypatch.setenv("WHEELS", str(tmp_path))
    with running_group(ip, tmp_path) as group:
        log, note = running_groups.log_file(ip), "Left out of the requirements: ray, ray-sched."
        check_job()
        eventually(lambda: log.read_text().count(note) == 1, details=log.read_text)
        deleted_by_down = Path(running_groups.only().folder)
        assert not [*deleted_by_down.rglob("site-packages")]
        group.down()
        wheel.unlink()
        group.up()
        check_job()

        group.down()
        (environments,) = (running_groups.state_folder() / "packages").glob(f"{ip}-*")
        shutil.rmtree(environments)
        group.up()
        with ray_sched.connect(ip, timeout_s=PATIENCE_S) as client:
            job = client.function("versions").enqueue()
        shell = Project(tmp_path, ip)
        eventually(lambda: "its packages fail to install: ERROR" in shell.command("why", job.id))
