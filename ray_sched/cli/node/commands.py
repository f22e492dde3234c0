"""The commands `node start`, `node run`, `node stop` and `node volume`."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

import click

_config = click.option("--config", "file", metavar="FILE", help="Read settings from this YAML file.")
_kvs_path = click.option(
    "--kvs-path",
    metavar="FILE",
    default="",
    help="Head node only: the file in which the store is persisted.  [default: in the state folder]",
)
_command = click.argument("command", metavar="-- ray start ...", nargs=-1)


@click.group()
def node() -> None:
    """Run this machine as the head node or a worker node of a cluster."""


@node.command()
@_config
@_kvs_path
@_command
def start(file: str | None, kvs_path: str, command: Sequence[str]) -> None:
    """Start Ray, and on the head node the group, as a systemd service.

    The ports and environment variables that a group needs are added to the `ray start` command. A node that
    is already running is drained first, for up to stop_timeout_s. Without systemd or sudo, the node starts,
    but is not restarted automatically.
    """
    from ray_sched.cli.node import background
    from ray_sched.cli.node.definition import NodeDefinition

    background.start(NodeDefinition.of(command, file, kvs_path, os.environ))


@node.command()
@_config
@_kvs_path
@click.option("--saved", type=click.Path(path_type=Path), hidden=True)
@_command
def run(file: str | None, kvs_path: str, saved: Path | None, command: Sequence[str]) -> None:
    """Run a node in the foreground, for example in a container.

    SIGTERM drains the node. The exit status is 1 if Ray or the group has failed.
    """
    from ray_sched.cli.node import running, systemd
    from ray_sched.cli.node.definition import NodeDefinition

    if saved:
        to_run = NodeDefinition.load(saved).with_variables(systemd.without_defaults(os.environ))
    else:
        to_run = NodeDefinition.of(command, file, kvs_path, os.environ)
    sys.exit(running.run(to_run))


@node.command()
def stop() -> None:
    """Drain and stop this machine's node. It stays stopped after a reboot."""
    from ray_sched.cli.node import background

    background.stop()
    click.echo("This node is stopped.")


@node.command()
@click.argument("folder", type=click.Path(path_type=Path))
@click.option(
    "--size-gb",
    metavar="N",
    type=click.IntRange(min=1),
    default=50,
    show_default=True,
    help="Size in GB, if the volume has to be created.",
)
def volume(folder: Path, size_gb: int) -> None:
    """Mount the cluster's EBS volume at FOLDER, on a head node that `ray up` has started on AWS.

    The first head node creates the volume, with encryption. Later head nodes attach it, or fail.
    """
    from ray_sched.cli.node.aws_volume import mount_store
    from ray_sched.cli.node.ray_command import read_cluster_file

    mount_store(read_cluster_file("~/ray_bootstrap_config.yaml"), folder.absolute(), size_gb)
