"""What `ray-sched node` makes of its arguments. `tests/deploy/cluster` starts real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.cli.node import definition
from ray_sched.cli.node.definition import Node, node_file
from ray_sched.cli.node.ray_command import RayCommand
from ray_sched.errors import ConfigError

WORKER = ["ray", "start", "--address", "127.0.0.9"]


@pytest.mark.parametrize(
    "command",
    [
        "",
        "ray stop",
        "ray start",
        "ray start --address=",
        "ray start --head --address=a",
        "ray start --address=a:b",
    ],
)
def test_other_commands_are_refused(command: str) -> None:
    with pytest.raises(ConfigError):
        RayCommand(command.split())


def test_only_the_head_runs_no_executors_and_the_users_flags_come_last() -> None:
    head = RayCommand(["ray", "start", "--head", "--block", "--node-manager-port=7000"])
    words = head.words("127.0.0.9")
    assert "--num-cpus=0" in words and "--block" not in words and head.node_port == 7000
    assert words.index("--node-manager-port=6380") < words.index("--node-manager-port=7000")
    words = RayCommand(WORKER).words("127.0.0.8")
    assert "--num-cpus=0" not in words and words[-1] == "--address=127.0.0.9:6379"


def test_the_head_of_a_cluster_file_has_its_address_and_the_first_autoscaler(tmp_path: Path) -> None:
    (tmp_path / "cluster").write_text("provider: {type: local, head_ip: 127.0.0.9}")
    head = RayCommand(["ray", "start", "--head", f"--autoscaling-config={tmp_path}/cluster"])
    variables = head.variables({"RAY_enable_autoscaler_v2": "1", "RAY_worker_niceness": "5"})
    assert (variables["RAY_enable_autoscaler_v2"], variables["RAY_worker_niceness"]) == ("0", "5")
    assert head.own_ip() == "127.0.0.9"


def test_a_worker_is_the_same_after_another_login_and_other_settings_of_the_head(tmp_path: Path) -> None:
    settings, saved = tmp_path / "group.yaml", tmp_path / "saved"
    settings.write_text("stop_timeout_s: 600")
    Node.of(WORKER, str(settings), "", {"SSH_TTY": "1", "URL": "a"}).save(saved)
    settings.write_text("{stop_timeout_s: 600, log_level: DEBUG}")
    assert Node.of(WORKER, str(settings), "", {"SSH_TTY": "2", "URL": "a"}) == Node.load(saved)
    assert Node.of(WORKER, str(settings), "", {"URL": "b"}) != Node.load(saved)
    assert saved.stat().st_mode & 0o077 == 0


def test_machines_with_one_home_folder_have_their_own_nodes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAY_SCHED_STATE_DIR", str(tmp_path))
    first = node_file("lock")
    with monkeypatch.context() as patch:
        patch.setattr(definition, "machine_id", lambda: "other")
        assert node_file("lock") != first
    assert node_file("lock") == first == tmp_path / "node/lock"
