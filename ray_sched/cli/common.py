"""What the commands share: options, settings, and the connection to a group."""

from __future__ import annotations

import itertools
import os
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Final

import click

from ray_sched.cluster.launch import config_loading
from ray_sched.config import Config
from ray_sched.errors import ConfigError

_SETTINGS: Final = {
    "host": "host",
    "executors": "executor.count",
    "policy": "policy.name",
    "kvs": "kvs.host",
    "kvs_path": "kvs.path",
    "temporary": "kvs.temporary",
    "mgmt": "mgmt",
    "schedulers": "executor.scheduler_ips",
    "join": "join",
    "layout": "layout",
    "address": "ray_address",
    "web_host": "web.host",
    "no_web": "web.port",
    "private": "security.private",
    "paused": "paused",
}
"""The setting of each option."""
CONNECT_S: Final = 5.0
OWN_NAME_IP: Final = "127.0.1.1"
"""The address that a machine's own name has in the `/etc/hosts` of Debian and Ubuntu."""


def _host_or_head(ctx: click.Context, _: click.Parameter, host: str | None) -> str | None:
    """Return the value of `--host`.

    On a head node, a missing host or the machine's own hostname is replaced by the address of its group.
    """
    named = host or os.environ.get("RAY_SCHED_HOST")
    has_address = ctx.params.get("address") or os.environ.get("RAY_SCHED_RAY_ADDRESS")
    may_guess = not has_address and ctx.command.name != "down"  # a script's clean-up must not stop a cluster
    if sys.platform != "linux" or not (named or may_guess):
        return host
    from ray_sched.client.transport.addresses import resolve
    from ray_sched.client.transport.port_probe import greeting_address
    from ray_sched.ray_access import running_groups

    if named and resolve([named]) != [OWN_NAME_IP]:
        return host
    loopback = OWN_NAME_IP if named else Config.host
    hosts = [entry.host for entry in running_groups.find_all()]
    # The groups on other loopback addresses are mostly those of `start()`, which belong to one program.
    heads = [each for each in hosts if not each.startswith("127.")]
    if len(heads) != 1 or loopback in hosts or greeting_address(loopback):
        return host
    return heads[0]


host_option = click.option(
    "--host",
    metavar="HOST",
    callback=_host_or_head,
    help="Address of the group.  [default: RAY_SCHED_HOST, else 127.0.0.1, else this head node's group]",
)
keys_option = click.option(
    "--keys",
    metavar="FOLDER",
    type=click.Path(file_okay=False, path_type=Path),
    help="Folder with your access keys, if the group requires them.  [default: RAY_SCHED_KEYS]",
)
policy_option = click.option(
    "--policy-option",
    "policy_options",
    multiple=True,
    metavar="NAME=VALUE",
    help="Keyword argument for a custom policy. VALUE is JSON or a string. Can be repeated.",
)


def policy_flags(policy_options: Iterable[str]) -> dict[str, tuple[str, Any]]:
    """Return the values of `--policy-option` as flags for `config_loading.load`. Raises ConfigError."""
    flags = {}
    for text in policy_options:
        name, equals, value = text.partition("=")
        if not name or not equals:
            raise ConfigError(f"--policy-option must be NAME=VALUE, got {text!r}")
        flags[f"{config_loading.POLICY_OPTIONS}.{name}"] = "--policy-option", value
    return flags


def load_config(file: str | None = None, policy_options: Iterable[str] = (), **options: Any) -> Config:
    given = {
        _SETTINGS[name]: (f"--{name.replace('_', '-')}", value)
        for name, value in options.items()
        if value is not None
    }
    return config_loading.load(file, os.environ, given | policy_flags(policy_options))


def given_host(host: str | None) -> str:
    """Return the host for a command that is a client. It may have a port, or be a list with commas."""
    return host or os.environ.get("RAY_SCHED_HOST") or Config.host


def connect_to(host: str | None, keys: Path | None, timeout_s: float = CONNECT_S) -> Any:
    import ray_sched

    return ray_sched.connect(given_host(host), timeout_s=min(timeout_s, CONNECT_S), keys=keys)


def print_lines(lines: Iterable[str]) -> None:
    """Print each line as soon as it is there."""
    for line in lines:
        click.echo(line)


def table_lines(
    head: Sequence[str], rows: Iterable[Sequence[str]], *, if_empty: str = "", measured: int | None = None
) -> Iterator[str]:
    """Yield the lines of a table. The first `measured` rows (by default all) set the column widths."""
    # Functions that were registered with a Cloudburst scheduler may have newlines in their names.
    shown = ([cell if cell.isprintable() else repr(cell) for cell in row] for row in rows)
    first = [*itertools.islice(shown, measured)]
    if not first:
        yield if_empty
        return
    widths = [max(map(len, column)) for column in zip(head, *first, strict=True)]
    for row in itertools.chain([head], first, shown):
        yield "  ".join(map(str.ljust, row, widths)).rstrip()
