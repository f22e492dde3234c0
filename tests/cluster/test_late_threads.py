"""A group works if each new thread begins late, as it does now and then on a busy machine."""

import os
import subprocess
import sys

import pytest

from tests.waiting import WAIT_S

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

SITE = """
import threading, time

run = threading.Thread.run


def run_late(thread):
    time.sleep(0.05)
    run(thread)


threading.Thread.run = run_late
"""
EVERY_KIND_OF_REQUEST = """
import ray, ray_sched

with ray_sched.start(executors=1) as client:
    client.register(lambda library, x: x + 1, "increment")
    assert client.list() == ["increment"]
    client.register_dag("once", ["increment"], [])
    assert client.call_dag("once", {"increment": [1]}).result() == 2
    client.delete_dag("once")
    assert client.apps() == []
    assert ray.get(ray_sched.get_scheduler(client.group.host).call.remote("increment", 2)) == 3
"""


def test_the_scheduler_answers_every_kind_of_request(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SITE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path / "state"))
    program = [sys.executable, "-c", EVERY_KIND_OF_REQUEST]
    ended = subprocess.run(program, capture_output=True, text=True, timeout=3 * WAIT_S, check=False)
    assert ended.returncode == 0, ended.stderr
