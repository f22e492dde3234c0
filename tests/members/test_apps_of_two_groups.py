from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

import ray_sched
from tests.addresses import new_addresses
from tests.commands import run
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.timeout(600)]

APP = """
import time
import ray_sched

@ray_sched.function(name="owner")
def owner():
    time.sleep(0.02)
    return {!r}
"""


def test_groups_that_share_executors_keep_apps_of_the_same_name_apart(tmp_path, monkeypatch):
    hosts = new_addresses(2)
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("RAY_SCHED_EXECUTOR_SCHEDULER_IPS", ",".join(hosts))
    with ExitStack() as started:
        for host, store in zip(hosts, ["embedded", hosts[0]], strict=True):
            started.callback(run, "down", "--now", "--host", host)
            up = run("up", "--host", host, "--kvs", store, "--executors", "1", "--no-web", "--detach")
            assert up.returncode == 0, up.stderr
            (tmp_path / host).mkdir()
            (tmp_path / host / "shop.py").write_text(APP.format(host))
            monkeypatch.chdir(tmp_path / host)
            deployed = run("deploy", "shop", "--host", host)
            assert deployed.returncode == 0, deployed.stderr
        for host in hosts:
            with closing(ray_sched.connect(host, timeout_s=WAIT_S)) as client:
                owner = client.function("owner")
                calls = [owner() for _ in range(50)]
                assert {each.result(WAIT_S) for each in calls} == {host}
