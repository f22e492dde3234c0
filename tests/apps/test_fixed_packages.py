"""Each release imports the versions that `pip install -r` gave a new environment at its deployment."""

from __future__ import annotations

import contextlib
import json
import random
import shutil
import site
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.ray_access.running_groups import state_folder
from tests import commands
from tests.apps.shop import RunningGroup, running_group
from tests.nodes.clusters import UNCLOSED, Nodes
from tests.wheels import write_wheel

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.nightly, pytest.mark.timeout(1200), UNCLOSED]

NEEDS = {"pricing": ["rates"], "rates": ["units"], "units": [], "labels": ["units<3"]}
APP = """
import importlib, ray_sched

@ray_sched.function(name="versions")
def versions(names):
    return {name: importlib.import_module(name).VERSION for name in names}
"""


def new_environment(folder: Path) -> Path:
    """Create an empty virtual environment, and return its Python."""
    subprocess.run([sys.executable, "-m", "venv", "--clear", "--without-pip", folder], check=True)
    return folder / "bin/python"


def pip(python: Path, *arguments: str | Path) -> str:
    return subprocess.check_output([sys.executable, "-m", "pip", "--python", python, *arguments], text=True)


class Team:
    """Deploys an app, and changes the packages around it. It records what the plain way installs."""

    def __init__(self, folder: Path, python: Path, group: RunningGroup, rng: random.Random) -> None:
        self._folder = folder
        self._python = python
        self._group = group
        self._rng = rng
        self._latest = dict.fromkeys(NEEDS, 1)
        self._requirements: list[str] = []
        self._expected: dict[int, dict[str, str]] = {}
        """By the number of the release."""
        self._wheels = folder / "wheels"
        self._wheels.mkdir()
        for name, needs in NEEDS.items():
            write_wheel(self._wheels, name, "1", *needs)
        (folder / "project").mkdir()
        (folder / "project/priced.py").write_text(APP)

    def _connect(self) -> Client:
        return ray_sched.connect(self._group.host, timeout_s=commands.PATIENCE_S)

    def publish(self, names: Sequence[str] = ()) -> None:
        for name in names or self._rng.sample([*NEEDS], 2):
            self._latest[name] += 1
            write_wheel(self._wheels, name, str(self._latest[name]), *NEEDS[name])

    def change_group(self) -> None:
        self.install(*(f"{name}=={self._rng.randint(1, latest)}" for name, latest in self._latest.items()))

    def install(self, *pins: str) -> None:
        pip(self._python, "install", "--no-deps", "--no-index", "-f", self._wheels, *pins)

    def deploy(self, *requirements: str) -> None:
        self._requirements = [*requirements] or [
            name + self._rng.choice(["", "", f"=={self._rng.randint(1, self._latest[name])}"])
            for name in self._rng.sample(["pricing", "rates", "labels"], self._rng.randint(1, 2))
        ]
        self.deploy_again()

    def deploy_again(self) -> None:
        file = self._folder / "requirements.txt"
        file.write_text("\n".join(["--no-index", f"-f {self._wheels}", *self._requirements]))
        plain = new_environment(self._folder / "plain")
        pip(plain, "install", "-r", file)
        installed = json.loads(pip(plain, "list", "--format=json"))
        with self._connect() as client:
            release = client.deploy("priced", folder=self._folder / "project", requirements=file)
        self._expected[release.number] = {each["name"]: each["version"] for each in installed}

    def roll_back(self) -> None:
        with self._connect() as client:
            earlier = [each.number for each in client.apps() if each.state in ("draining", "retired")]
            number = self._rng.choice(earlier[-3:])
            self._expected[client.rollback("priced", number).number] = self._expected[number]

    def restart(self) -> None:
        self._group.down()
        self._group.up()

    def restart_without_environments(self) -> None:
        self._group.down()
        shutil.rmtree(state_folder() / "packages", ignore_errors=True)
        self._group.up()

    def check(self, history: list[str]) -> None:
        expected = self._expected[max(self._expected)]
        with self._connect() as client:
            assert client.function("versions").enqueue([*expected]).result() == expected, history


@pytest.mark.parametrize(("seed", "installer"), [(0, "group"), (1, "group"), (2, "ray")])
def test_a_release_keeps_the_packages_of_its_deployment(
    ip: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int, installer: str
) -> None:
    python = new_environment(tmp_path / "shared")
    (packages,) = (tmp_path / "shared").glob("lib/*/site-packages")
    (packages / "tests.pth").write_text(f"import site; site.addsitedir({site.getsitepackages()[0]!r})")
    monkeypatch.setattr(commands, "RAY_SCHED", [str(python), *commands.RAY_SCHED[1:]])
    rng = random.Random(seed)
    with contextlib.ExitStack() as stack:
        if installer == "ray":
            monkeypatch.setattr(sys, "executable", str(python))
            nodes = stack.enter_context(Nodes(monkeypatch, cpus=5))
            monkeypatch.setenv("RAY_SCHED_RAY_ADDRESS", nodes.address)
        group = stack.enter_context(running_group(ip, tmp_path))
        team = Team(tmp_path, python, group, rng)
        for version in "1", "2":  # the group has each version when it is deployed
            team.install(f"pricing=={version}")
            team.deploy(f"pricing=={version}")
            team.publish([*NEEDS])
        steps: list[Callable[[], None]] = [team.publish, team.change_group, team.deploy, team.roll_back] * 2
        steps += [team.deploy_again, team.restart, team.restart_without_environments]
        rng.shuffle(steps)
        history = []
        for step in [team.roll_back, *steps]:
            history.append(step.__name__)
            step()
            team.check(history)
