"""Finds the group for the commands that only read: `status`, `why`, `timeline` and `logs`.

They ask the group over a client's connection. On the group's own machine, and with `--address`, they ask its
actors through Ray. That needs no access keys, and also works while the Ingress hangs.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar

import click

from ray_sched.cli import group_status
from ray_sched.cli.common import CONNECT_S, given_host, load_config
from ray_sched.client.connecting import open_connection
from ray_sched.client.transport.addresses import hosts_in, resolve
from ray_sched.client.transport.port_probe import greeting_address
from ray_sched.cluster.remote_group import RemoteGroup
from ray_sched.errors import ConfigError, NotRunningError, RaySchedError
from ray_sched.observe import log_files, timeline
from ray_sched.ray_access import running_groups
from ray_sched.wire.curve import Keys

if TYPE_CHECKING:
    from ray_sched.cluster.group import Group

T = TypeVar("T")

REPLY_S: Final = 10.0
"""Time for which the group may be silent."""
_POLL_S: Final = 0.5

_Read = Callable[[Any, "int | None"], tuple[list[str], Any, list[str]]]
"""As `Group.logs`."""


def local_group(host: str | None) -> running_groups.RunningGroup | None:
    """Return the group at `--host`, if this user has started it on this machine."""
    addresses = resolve(hosts_in(given_host(host)))
    return running_groups.find(addresses[0]) if len(addresses) == 1 else None


@contextlib.contextmanager
def group_at(host: str | None, address: str | None, keys: Path | None) -> Iterator[Group | RemoteGroup]:
    """Connect to a group. Raises NotRunningError, ConfigError."""
    if local_group(host) is not None or load_config(host="localhost", address=address).ray_address:
        with group_status.attached(load_config(host=host, address=address)) as group:
            yield group
        return
    with _remote_group(given_host(host), keys) as remote:
        yield remote


@contextlib.contextmanager
def _remote_group(named: str, keys: Path | None) -> Iterator[RemoteGroup]:
    # The usual mistake is reported at once, and not after a time-out.
    if re.fullmatch(r"127\.[\d.]+", named) and not greeting_address(named):
        raise NotRunningError(f"no scheduler group is running on {named}; {running_groups.advice_for(named)}")
    own_keys = None if keys is None else Keys.of_client(keys)
    connection, greeting = open_connection(named, "", own_keys, CONNECT_S, spreads=False)
    with contextlib.closing(connection):
        if not greeting.membership.address:
            raise ConfigError(
                f"{connection.host} is a Cloudburst scheduler, which does not answer this command"
            )
        yield RemoteGroup(connection, REPLY_S)


def first_answer(
    host: str | None,
    address: str | None,
    keys: Path | None,
    ask: Callable[[Group | RemoteGroup], T],
    is_found: Callable[[T], object],
) -> T:
    """Ask a group about a call. If it does not know the call, ask the other members, the primary first."""
    with group_at(host, address, keys) as group:
        if is_found(own_answer := ask(group)):
            return own_answer
        members = group.status().get("gossip", {}).get("members", [])
    for member in members:
        if member["is_live"] and not member["is_self"]:
            with contextlib.suppress(RaySchedError), _remote_group(member["address"], keys) as other:
                if is_found(answer := ask(other)):
                    return answer
    return own_answer


def timelines(
    host: str | None, address: str | None, keys: Path | None
) -> tuple[list[timeline.Recording], dict[str, str]]:
    """Return the timelines of all members, and by address why any is missing."""
    with group_at(host, address, keys) as group:
        runs, problems = [timeline.download(group.timeline)], {}
        members = group.status().get("gossip", {}).get("members", [])
    for member in members:
        if not member["is_live"]:
            problems[member["address"]] = "it does not respond"
        elif not member["is_self"]:
            try:
                with _remote_group(member["address"], keys) as other:
                    runs.append(timeline.download(other.timeline))
            except RaySchedError as error:
                problems[member["address"]] = str(error)
    return runs, problems


def with_pauses_of_primary(state: dict[str, Any], keys: Path | None) -> dict[str, Any]:
    """Return the state of a group. A joined group has no pauses, so it gets those of its primary."""
    for member in state.get("members", []):
        if member["is_primary"] and member["is_live"] and not member["is_self"]:
            with contextlib.suppress(RaySchedError), _remote_group(member["address"], keys) as primary:
                return state | {"pauses": group_status.of_group(primary)["pauses"]}
    return state


def log_lines(
    host: str | None, address: str | None, keys: Path | None, last: int, follow: bool
) -> Iterator[str]:
    """Yield the last lines that actors log and functions print, sorted by time.

    With `follow`, also yield the lines that come from then on.
    """
    entry = local_group(host)
    if entry is None or not entry.folder:
        with group_at(host, address, keys) as group:
            yield from _lines(group.logs, last, follow)
        return

    def read_folder(offsets: log_files.Offsets, last: int | None) -> tuple[list[str], Any, list[str]]:
        lines, ends = log_files.read(Path(entry.folder).rglob("worker-*.???"), offsets, last)
        return [text for _, text in lines], ends, []

    yield from _lines(read_folder, last, follow)  # its Ray cluster has only this machine, and only this group


def _lines(read_more: _Read, last: int | None, follow: bool) -> Iterator[str]:
    offsets: Any = {}
    while True:
        lines, offsets, silent = read_more(offsets, last)
        yield from lines
        if silent:
            click.echo(f"ray-sched: warning: the logs of {', '.join(silent)} are missing", err=True)
        if not follow:
            return
        last = None
        time.sleep(_POLL_S)
