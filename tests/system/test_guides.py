"""The guides give the results that they show. They use the group of these tests instead of their own.

A block of Python is a file, and its first line has the name. A `console` block has commands and their output.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

import ray_sched
from ray_sched.cluster.group import Group
from tests.commands import PATIENCE_S, Foreground
from tests.system.conftest import CONFIG

GUIDES = sorted(each for each in Path(__file__).parents[2].glob("docs/guides/*.md") if each.stem != "testing")
"""`tests/programs/test_pytest_plugin.py` runs that guide, also from the wheel."""
BLOCK = re.compile(r"^```(python|console)\n(.*?)^```", re.MULTILINE | re.DOTALL)
COMMAND = re.compile(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", re.MULTILINE)
SLOW = ("jobs", "many-calls", "model-service", "pipelines", "text-model")
"""These guides keep all cores busy, or deploy apps, which start executors."""


@pytest.fixture
def terminal(cluster: str, group: Group, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """An empty folder, and the variables that lead commands to the group. Removes what a guide leaves."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    monkeypatch.setenv("RAY_SCHED_HOST", group.name)
    monkeypatch.setenv("RAY_SCHED_RAY_ADDRESS", cluster)
    monkeypatch.setenv("UVICORN_HOST", CONFIG.host)
    with closing(ray_sched.connect(group.name)) as client:
        apps_before = {release.app for release in client.apps()}
        yield
        for app in {release.app for release in client.apps()} - apps_before:
            client.remove(app)


def marks_of(guide: Path) -> list[pytest.MarkDecorator]:
    if guide.stem == "model-service":  # text-model also deploys and calls a model, and trains none
        return [pytest.mark.slow, pytest.mark.nightly]
    return [pytest.mark.slow] if guide.stem in SLOW else []


@pytest.mark.cluster
@pytest.mark.usefixtures("terminal")
@pytest.mark.parametrize(
    "guide",
    [pytest.param(guide, marks=marks_of(guide)) for guide in GUIDES],
    ids=lambda guide: guide.stem,
)
def test_a_guide_gives_the_results_that_it_shows(guide: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    follow(guide, CONFIG.host, CONFIG.web.port, monkeypatch)


def follow(guide: Path, host: str, web_port: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Write a guide's files and run its commands, with a group that runs already."""
    replaced = {
        "ray_sched.start()": "ray_sched.connect()",
        "127.0.0.1:8266": f"{host}:{web_port}",
        "127.0.0.1": host,
        "$ . .venv/bin/activate\n": "",
    }
    text = guide.read_text()
    if "$ curl" in text and not shutil.which("curl"):
        pytest.skip("curl is not installed")
    for old, new in replaced.items():
        text = text.replace(old, new)
    assert COMMAND.search(text)
    with ExitStack() as servers:
        for language, block in BLOCK.findall(text):
            if language == "python":
                Path(block.partition("\n")[0].removeprefix("# ")).write_text(block)
                continue
            for command, shown in COMMAND.findall(block):
                if command.startswith("uvicorn"):
                    serve(command, servers)
                elif assignment := re.fullmatch(r"(\w+)=(.*)", command):
                    monkeypatch.setenv(assignment[1], output_of(f"echo {assignment[2]}"))
                else:
                    check(command, shown.strip())


def serve(command: str, servers: ExitStack) -> None:
    server = Foreground(*command.split())
    servers.callback(server.wait)
    servers.callback(server.signal, signal.SIGINT)
    server.wait_for("Uvicorn running")


def check(command: str, shown: str) -> None:
    if command.startswith(("ray-sched up", "ray-sched down")):
        command += " --help"  # this still checks the options
    output = output_of(command)
    if shown and "..." not in shown:  # a guide shortens output that differs from run to run
        assert output == shown, command


def output_of(command: str) -> str:
    done = subprocess.run(
        ["bash", "-c", command], capture_output=True, text=True, timeout=PATIENCE_S, check=False
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"
    return done.stdout.strip()
