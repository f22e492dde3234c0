"""The guides give the results that they show. They use the group of these tests instead of their own.

A block of Python is a file, and its first line has the name. A `console` block has commands and their output.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import ray_sched
from ray_sched.cluster.group import Group
from tests.system.conftest import CONFIG
from tests.system.guides import GUIDES, follow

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
@pytest.mark.nightly
def test_a_guide_gives_the_results_that_it_shows(guide: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    follow(guide, CONFIG.host, CONFIG.web.port, monkeypatch)
