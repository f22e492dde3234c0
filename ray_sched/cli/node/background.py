"""`ray-sched node start` and `node stop`: a node in the background, under systemd if that is possible."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import click

from ray_sched.cli.node import leftovers, systemd
from ray_sched.cli.node.definition import NodeDefinition, node_file
from ray_sched.cli.node.progress import MessageTail
from ray_sched.cli.node.ray_command import PORTS
from ray_sched.cli.node.running import has_crashed, running_pid
from ray_sched.errors import ConfigError, NotRunningError, RaySchedError
from ray_sched.ray_access import processes
from ray_sched.wire.sockets import refuses

_SAVED: Final = "saved"
_OUTPUT: Final = "output.log"


def start(node: NodeDefinition) -> None:
    """Drain and stop what runs here, and start the node. Raises RaySchedError.

    On the head, this returns when the group is ready. On a worker, it returns at once and a failed start is
    repeated later: Ray's autoscaler would abandon the node after one error.
    """
    # Faulty settings must not stop a running group.
    config = node.with_variables(systemd.unit_variables()).config()
    saved = node_file(_SAVED)
    if not node.ray.is_head and _runs_already(node, saved):
        click.echo("This node is already running with the same command and settings.")
        return
    node.save(saved)
    command = [*_program(), "node", "run", "--saved", str(saved)]
    tail = MessageTail()
    try:
        systemd.install(systemd.unit(command, config))
    except RaySchedError as error:
        if systemd.is_in_use():
            raise
        _start_unsupervised(command, tail, node.ray.is_head)
        click.echo(
            f"ray-sched: warning: this node will not restart after a failure or a reboot: {error}", err=True
        )
    else:
        _start_service(tail, node.ray.is_head)
        click.echo(
            f"systemd restarts this node after a failure or a reboot: systemctl status {systemd.SERVICE}"
        )


def stop() -> None:
    """Drain and stop the node. It stays stopped after a reboot. Raises RaySchedError."""
    tail = MessageTail()
    if systemd.is_in_use():
        _await_systemctl(systemd.begin_disable(), tail)
    _stop_unsupervised(tail)


def _program() -> list[str]:
    """Return this program's command. It keeps a symlink such as ~/venv, so a restart gets new packages."""
    if os.path.basename(sys.argv[0]) == "ray-sched":
        return [os.path.abspath(sys.argv[0])]
    return [sys.executable, "-m", "ray_sched.cli.main"]


def _runs_already(node: NodeDefinition, saved: Path) -> bool:
    """Return whether the node already runs with this definition and Python environment.

    A restart is then skipped. Ray asks for one after each start of the head node.
    """
    try:
        python = os.fsdecode(Path(f"/proc/{running_pid()}/cmdline").read_bytes()).partition("\0")[0]
        has_same_packages = os.path.dirname(python) == os.path.dirname(sys.executable)
        return has_same_packages and NodeDefinition.load(saved) == node
    except (ConfigError, OSError):
        return False


def _start_service(tail: MessageTail, is_head: bool) -> None:
    if not systemd.is_active():
        _stop_unsupervised(tail)
    _await_systemctl(systemd.begin_restart(), tail)
    if is_head:
        _await_ready(systemd.main_pid(), tail, f"systemd will retry; see: journalctl -u {systemd.SERVICE}")


def _start_unsupervised(command: Sequence[str], tail: MessageTail, is_head: bool) -> None:
    _stop_unsupervised(tail)
    log = node_file(_OUTPUT)
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True
        )
    if is_head:
        _await_ready(process.pid, tail, f"see {log}")


def _await_ready(pid: int, tail: MessageTail, advice: str) -> None:
    tail.show_until(lambda: tail.ready_pid == pid or not processes.start_time(pid))
    if not pid or tail.ready_pid != pid:
        raise NotRunningError(f"the node did not start; {advice}")


def _await_systemctl(process: subprocess.Popen[bytes], tail: MessageTail) -> None:
    tail.show_until(lambda: process.poll() is not None)
    if process.returncode:
        raise RaySchedError(f"systemctl failed; see: systemctl status {systemd.SERVICE}")


def _stop_unsupervised(tail: MessageTail) -> None:
    if pid := running_pid():
        processes.send_signal([pid], signal.SIGTERM)
        tail.show_until(lambda: not processes.start_time(pid))
    # Ray listens on all addresses.
    port = PORTS["node-manager-port"]
    if not refuses(f"tcp://127.0.0.1:{port}"):
        leftovers.stop_node(port, has_crashed=has_crashed())
