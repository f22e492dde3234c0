"""What HTTP clients see while the serving release cannot start an executor."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any
from urllib.error import HTTPError

import pytest

from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

MODEL = """
import os, pathlib, ray_sched

def load():
    pathlib.Path("weights.txt").read_text()

@ray_sched.function(name="scored", setup=load)
def scored(name: str) -> int:
    with open("calls.txt", "a") as file:
        file.write(name)
    return os.getpid()
"""


def test_requests_get_the_reason_and_jobs_wait(
    group: RunningGroup, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def answer(path: str, body: Any = None) -> tuple[int, Any]:
        try:
            return 200, group.http(path, body)
        except HTTPError as error:
            with error:
                return error.code, json.load(error)

    monkeypatch.chdir(tmp_path)
    project = Project(tmp_path, group.host)
    project.write({"scorer.py": MODEL, "weights.txt": "1"})
    client.deploy("scorer", executors=(0, 1), max_calls=1)
    eventually(lambda: answer("/healthz?app=scorer") == (200, {"takes_calls": True}))
    assert answer("/healthz?app=other")[0] == 404
    (tmp_path / "weights.txt").unlink()
    assert answer("/functions/scored", ["first "])[0] == 200  # its executor is replaced now

    job = answer("/functions/scored?wait=false", ["job "])[1]["id"]
    status, problem = answer("/functions/scored", ["refused "])
    assert status == 503 and "FileNotFoundError" in problem["detail"] and "Traceback" not in str(problem)
    status, health = answer("/healthz?app=scorer")
    assert (status, health["takes_calls"]) == (503, False) and "weights" not in health["reason"]
    assert answer("/healthz")[0] == 200 and answer(f"/calls/{job}")[1]["state"] == "waiting"

    project.write({"weights.txt": "1"})
    eventually(lambda: answer(f"/calls/{job}")[1]["state"] == "done")
    eventually(lambda: answer("/healthz?app=scorer")[0] == 200)
    assert (tmp_path / "calls.txt").read_text() == "first job "

    (tmp_path / "weights.txt").unlink()
    eventually(lambda: answer("/functions/scored", [""])[0] == 503)
    project.write({"weights.txt": "1"})
    eventually(lambda: answer("/healthz?app=scorer")[0] == 200, "it recovers although no call waits")
