"""What `ray-sched node` makes of its arguments. `tests/deploy/cluster` starts real nodes."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from ray_sched.cli.node import commands, definition, ray_command, running, systemd
from ray_sched.cli.node.definition import NodeDefinition, node_file
from ray_sched.cli.node.ray_command import RayCommand
from ray_sched.config import Config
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
    NodeDefinition.of(WORKER, str(settings), "", {"SSH_TTY": "1", "URL": "a"}).save(saved)
    settings.write_text("{stop_timeout_s: 600, log_level: DEBUG}")
    assert NodeDefinition.of(WORKER, str(settings), "", {"SSH_TTY": "2", "URL": "a"}) == NodeDefinition.load(
        saved
    )
    assert NodeDefinition.of(WORKER, str(settings), "", {"URL": "b"}) != NodeDefinition.load(saved)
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


def test_a_hostname_on_loopback_is_replaced_by_the_address_that_workers_reach(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(socket, "gethostbyname", lambda name: "127.0.1.1")
    monkeypatch.setattr(ray_command, "_ip_towards", {"192.0.2.2": "192.0.2.1"}.get)
    file, copy = tmp_path / "cluster", tmp_path / "copy"
    file.write_text("provider: {type: local, head_ip: own, worker_ips: [192.0.2.2]}")
    head = RayCommand(["ray", "start", "--head", f"--autoscaling-config={file}"])
    worker = RayCommand(["ray", "start", "--address=192.0.2.2", "--node-ip-address=own"])
    assert head.own_ip() == worker.own_ip() == "192.0.2.1"
    running._copy_cluster_file(str(file), copy, Config(host=head.own_ip()))
    assert yaml.safe_load(copy.read_text())["provider"]["head_ip"] == "192.0.2.1"

    monkeypatch.setattr("ray.util.get_node_ip_address", lambda: "127.0.1.1")
    with pytest.raises(ConfigError, match="own is a loopback address"):
        RayCommand(["ray", "start", "--head", "--node-ip-address=own"]).own_ip()


def test_variables_of_the_unit_override_those_of_the_login(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    NodeDefinition.of(WORKER, None, "", dict.fromkeys(["PATH", "LANG", "URL"], "login")).save(
        tmp_path / "saved"
    )
    started: list[NodeDefinition] = []
    monkeypatch.setattr(running, "run", started.append)
    monkeypatch.setattr(systemd, "_property", lambda name: 'LANG=unit "NOTE=a b"')
    of_service = {"PATH": "default", "LANG": "unit", "URL": "file", "RAY_SCHED_STOP_TIMEOUT_S": "77"}
    CliRunner().invoke(commands.run, ["--saved", str(tmp_path / "saved")], env=of_service)
    (node,) = started
    assert [node.variables[name] for name in ("PATH", "LANG", "URL")] == ["login", "unit", "file"]
    assert node.config().stop_timeout_s == 77


def test_the_check_before_a_restart_reads_environment_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "env").write_text('# note\nA="b c"\nD=e\n')
    files = f"{tmp_path}/env (ignore_errors=no)\n{tmp_path}/missing (ignore_errors=yes)"
    monkeypatch.setattr(systemd, "_property", {"Environment": "D=unit", "EnvironmentFiles": files}.get)
    assert systemd.unit_variables() == {"A": "b c", "D": "e"}
