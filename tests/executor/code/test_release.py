"""What an executor makes of the modules and settings of a release."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from ray_sched.core.catalog.releases import ReleaseLoad
from ray_sched.executor.code.release import LoadedRelease
from ray_sched.executor.run.invocation import call, call_batch
from ray_sched.releases import declarations
from ray_sched.wire.apps_pb2 import AppRelease, DeployedFunction, ReleaseSettings
from ray_sched.wire.calls_pb2 import CallOptions
from tests.commands import PATIENCE_S

TASKS = (Path(__file__).with_name("scripts") / "released.py").read_text()
Load = Callable[..., tuple[dict[str, Any], ReleaseLoad]]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Loads a module as a release, without giving this process to it."""
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(declarations, "deployed", frozenset())

    def loaded(source: str, **settings: Any) -> tuple[dict[str, Any], ReleaseLoad]:
        (tmp_path / "released.py").write_text(source)
        phases: list[ReleaseLoad] = []
        release = LoadedRelease("app@1", "", tmp_path, phases.append)
        release._settings = ReleaseSettings(modules=["released"], **settings)
        release.may_load.set()
        with mock.patch.object(release, "_enter", return_value=AppRelease(state=AppRelease.STARTING)):
            release.load(mock.Mock(get_bytes=lambda key: None), mock.Mock(), contextlib.nullcontext())
        return release.functions, phases[-1]

    yield loaded
    sys.modules.pop("released", None)


def test_the_context_of_the_app_is_entered_once_for_each_attempt(load: Load) -> None:
    functions, _ = load(TASKS, around="released:of_app")
    call(functions["released.outer"], None, [])
    assert call_batch(functions["released.double"], None, [([1], ()), ([2], ())], [False] * 2) == [2, 4]
    assert " ".join(sys.modules["released"].notes) == "setup app( own( inner ) ) app( batch )"


@pytest.mark.parametrize(
    ("name", "error"), [("missing", "no attribute 'missing'"), ("notes", "must be callable, got list")]
)
def test_a_wrong_around_fails_the_release(load: Load, name: str, error: str) -> None:
    functions, phase = load(TASKS, around=f"released:{name}")
    assert not functions and error in phase.error


def test_a_handler_of_failures_belongs_to_the_release(load: Load) -> None:
    source = "import ray_sched\ndef alert(job): ...\n@ray_sched.function(on_failure=alert)\ndef work(): ..."
    functions, phase = load(source)
    assert functions.keys() == {"released.alert", "released.work"}
    options = CallOptions.FromString(DeployedFunction.FromString(phase.functions[-1]).options)
    assert options.on_failure.function == "released.alert"


def test_a_handler_outside_of_the_modules_fails_the_release(load: Load) -> None:
    _, phase = load("import pprint, ray_sched\n@ray_sched.function(on_failure=pprint.pp)\ndef work(): ...")
    assert "deploy the module pprint, too" in phase.error


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="BLAS uses at most the machine's cores")
def test_loaded_libraries_follow_the_thread_count_of_the_release(tmp_path: Path) -> None:
    script = Path(__file__).with_name("scripts") / "release_threads.py"
    inherited = {name: value for name, value in os.environ.items() if not name.endswith("_NUM_THREADS")}
    environment = inherited | {"OMP_NUM_THREADS": "1"}
    subprocess.run([sys.executable, script], cwd=tmp_path, env=environment, check=True, timeout=PATIENCE_S)
