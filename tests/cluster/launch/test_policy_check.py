"""The settings of a custom policy, and how it is loaded before a group starts."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from importlib.metadata import EntryPoint
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import ray_sched
from ray_sched.cli.common import load_config
from ray_sched.cli.main import main
from ray_sched.cli.node.definition import NodeDefinition
from ray_sched.cluster.launch.config_loading import load
from ray_sched.cluster.launch.policy_check import with_checked_policy
from ray_sched.config import Config, PolicyConfig
from ray_sched.core.scheduling.policies import loading
from ray_sched.errors import ConfigError

WITH_OPTION = "class Mine(Policy):\n def __init__(self, share): self.inverse = 1 / share"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    yield
    sys.modules.pop("mine", None)


def mine(source: str, **options: Any) -> Config:
    Path("mine.py").write_text(f"from ray_sched.policy import Policy\n{source}\n")
    return Config(policy=PolicyConfig("mine:Mine", options=options))


def test_options_keep_their_types_and_flags_override_single_ones() -> None:
    Path("a.yml").write_text("policy: {options: {a: 2, b: '2', c: [0.5, False], d: no, e: 1, f: }}")
    config = load_config("a.yml", ["e=3", "g=disk=ssd"])
    expected = {"a": 2, "b": "2", "c": [0.5, False], "d": "no", "e": 3, "f": None, "g": "disk=ssd"}
    assert config.policy.options == expected
    assert len({config, Config()}) == 2
    assert load(None, {"RAY_SCHED_POLICY_OPTIONS": '{"a": 1}'}, {}).policy.options == {"a": 1}
    with pytest.raises(ConfigError, match="must be a mapping of strings"):
        load({"policy.options": {"a": Path()}}, {}, {})


def test_an_explicit_threshold_differs_from_the_default() -> None:
    assert load({"policy.random_threshold": None}, {}, {}).policy.random_threshold is None
    assert load({"policy.random_threshold": "0.2"}, {}, {}).policy.random_threshold == 0.2


@pytest.mark.parametrize("is_beside_script", [False, True])
def test_an_actor_in_another_folder_finds_the_module(
    is_beside_script: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, of_actor = mine(WITH_OPTION, share=0.5), sys.path.copy()
    if is_beside_script:
        sys.path.insert(0, str(tmp_path))
        monkeypatch.chdir("/")
    config = with_checked_policy(config)
    del sys.modules["mine"]
    sys.path[:] = of_actor
    monkeypatch.chdir("/")
    assert vars(loading.create_policy(config.policy)) == {"inverse": 2}


def test_an_entry_point_gives_a_policy_a_short_name(monkeypatch: pytest.MonkeyPatch) -> None:
    with_checked_policy(mine(WITH_OPTION, share=0.5))
    point = EntryPoint("installed", "mine:Mine", loading.ENTRY_POINTS)
    monkeypatch.setattr(loading, "entry_points", lambda **_: [point])
    assert loading.policy_names() == ["installed", "locality", "random", "round-robin"]
    assert vars(loading.create_policy(PolicyConfig("installed", options={"share": 0.25}))) == {"inverse": 4}


@pytest.mark.parametrize(
    ("source", "options", "reason"),
    [
        ("import absent", {}, "No module named 'absent'.*install the module"),
        ("def (", {}, r"SyntaxError.*mine\.py, line 2"),
        ("raise SystemExit(3)", {}, r"SystemExit: 3.*mine\.py, line 2"),
        ("", {}, "has no attribute 'Mine'; correct the name"),
        ("Mine = Policy()", {}, "name a subclass"),
        ("class Mine: pass", {}, "name a subclass"),
        ("def Mine(config): pass", {}, "name a subclass"),
        ("class Mine(Policy): pass", {"a": 1}, "takes no options, got {'a': 1}"),
        (WITH_OPTION, {"shares": 1}, r"takes the options \(share\)"),
        (WITH_OPTION, {"share": 0}, r"ZeroDivisionError.*mine\.py, line 3"),
        ("class Mine(Policy):\n async def place_pin(self, a, b): pass", {}, "place_pin is async"),
        ("class Mine(Policy):\n def place_call(self, a): pass", {}, "place_call has wrong parameters"),
        ("import ray_sched; ray_sched.start()", {}, "the module starts a group"),
    ],
)
def test_a_faulty_policy_is_refused_with_a_reason(source: str, options: Any, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        with_checked_policy(mine(source, **options))


def test_only_what_runs_the_policy_needs_its_module() -> None:
    for command in ("up --host 127.0.5.77", "sim"):
        result = CliRunner().invoke(main, f"{command} --policy absent:Mine")
        assert result.exit_code == 2
        assert "cannot import absent:Mine" in result.output
    with pytest.raises(ConfigError, match="move the class into a module"):
        ray_sched.start({"policy.name": "__main__:Mine"})
    variables = {"RAY_SCHED_POLICY_NAME": "absent:Mine"}
    with pytest.raises(ConfigError, match="cannot import"):
        NodeDefinition.of(
            ["ray", "start", "--head", "--node-ip-address=127.0.5.77"], None, "", variables
        ).config()
    NodeDefinition.of(["ray", "start", "--address=127.0.5.77"], None, "", variables).config()
    assert load(None, variables, {}).policy.name == "absent:Mine"
