"""`ray up` with a head that has no systemd, and a worker whose first installation and first start fail."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.deploy.cluster.local_cluster import MESSAGES, local_cluster
from tests.deploy.cluster.machines import ONLY_SSHD, SYSTEMD, skip_unless_possible
from tests.deploy.played.containers import START_S
from tests.waiting import eventually

FAIL_ONCE = """
rm ~/venv/installed
once() { touch $1; echo "import os; os.path.exists('$1') and (os.remove('$1'), os._exit(1))"; }
cd ~/venv/lib/*/site-packages
sed -i "1a $(once ~/fail-pip)" pip/__main__.py
sed -i "s|^    return cli()$|    $(once ~/fail-ray); return cli()|" ray/scripts/scripts.py
"""
WHERE = "import ray_sched, socket; print(ray_sched.connect('head').submit(socket.gethostname).result())"


@pytest.mark.nightly
def test_the_cluster_starts_all_the_same(tmp_path: Path) -> None:
    skip_unless_possible()
    with local_cluster(tmp_path, [ONLY_SSHD, SYSTEMD]) as cluster:
        (worker,) = cluster.workers
        worker.run(FAIL_ONCE)
        assert "will not restart after a failure or a reboot: systemd is not running" in cluster.up()
        messages = worker.path(MESSAGES)
        eventually(lambda: messages.exists() and "has joined" in messages.read_text(), "it joins", START_S)
        assert "`ray start` failed" in messages.read_text()
        worker.run("ls ~/fail-*", fails=True)
        assert cluster.laptop.run(f'python -c "{WHERE}"').split()[-1] == worker.name
        assert "Stopping the group" in cluster.finish(cluster.begin("down"))
        cluster.head.run("pidof raylet gcs_server", fails=True)
