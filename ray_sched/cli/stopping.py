"""`ray-sched down`: stops a group through its supervisor, or its actors if it has none."""

from __future__ import annotations

import contextlib
import os
import signal
import time
from collections.abc import Mapping
from typing import Any, Final

import click

from ray_sched.cluster.launch.supervisor import STOP_NOW, drain_events
from ray_sched.config import Config
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.ray_access import named_actors, ray_connection, running_groups

_POLL_S: Final = 0.1
_CLEAN_UP_S: Final = 1.0
_ACTORS_S: Final = 60.0
"""Time for the actors to stop, after the wait for running calls."""
_MIN_ACTORS_S: Final = 10.0
"""The minimum time for the actors to stop if the stop has a timeout; at most half of that timeout."""


def stop(config: Config, timeout_s: float | None = None, *, now: bool = False) -> bool:
    """Stop the group on a host, by force after `timeout_s`. Unless `now`, let running calls finish first.
    Return False if it had ended with its Ray cluster.

    For a group that another machine started, `config` has the Ray cluster. Raises NotRunningError.
    """
    entry = running_groups.find(config.host)
    drain_s = 0.0 if now else config.stop_timeout_s if entry is None else entry.drain_s
    if timeout_s is None:
        timeout_s = drain_s + _ACTORS_S
    drain_s = min(drain_s, timeout_s - min(_MIN_ACTORS_S, timeout_s / 2))
    if entry is None:
        if not config.ray_address:
            raise NotRunningError(
                f"no scheduler group of this user is running on {config.host}, so there is nothing to stop"
            )
        return _stop_actors(config.group_name, config.ray_address, drain_s, timeout_s)
    if entry.pid:
        _stop_supervisor(entry, drain_s, timeout_s)
        return True
    address = config.ray_address or entry.ray_address
    may_be_gone = address == entry.ray_address
    was_running = not (may_be_gone and entry.cluster_is_gone()) and _stop_actors(
        entry.group, address, drain_s, timeout_s, may_be_gone
    )
    running_groups.forget(entry)
    return was_running


def drain_lines(event: Mapping[str, Any], *, is_interactive: bool = False) -> str:
    """Return the text for an event of `drain_events`."""
    calls = "1 running call" if event["running"] == 1 else f"{event['running']} running calls"
    ending = "; press Ctrl-C to stop immediately." if is_interactive else "."
    longest = (f"  {name}  {id}  for {age_s:.0f} s" for name, id, age_s in event["longest"])
    return "\n".join([f"Waiting up to {event['wait_s']:g} s for {calls}{ending}", *longest])


def _stop_supervisor(entry: running_groups.RunningGroup, drain_s: float, timeout_s: float) -> None:
    # Each signal, and the time after the first one until which the supervisor may end.
    steps = [(signal.SIGTERM, timeout_s)]
    if drain_s < entry.drain_s:
        steps = [(signal.SIGTERM, drain_s)] * (drain_s > 0) + [(STOP_NOW, timeout_s)]
    began = time.monotonic()
    for number, end_s in [*steps, (signal.SIGKILL, 0.0)]:
        try:
            if entry.alive:
                os.kill(entry.pid, number)
        except PermissionError:
            raise RaySchedError(
                f"the group's supervisor, process {entry.pid}, belongs to another user"
            ) from None
        except ProcessLookupError:
            break
        while entry.alive and time.monotonic() < began + end_s:
            time.sleep(_POLL_S)
    entry.clean_up(_CLEAN_UP_S)
    running_groups.forget(entry)


def _stop_actors(
    name: str, ray_address: str, drain_s: float, timeout_s: float, may_be_gone: bool = False
) -> bool:
    """Drain and stop a group's actors, and return True.

    If there is no such group, return False with `may_be_gone`, and otherwise raise NotRunningError.
    """
    with ray_connection.connected(ray_address):
        from ray_sched.cluster.group import Group

        if may_be_gone and name not in named_actors.roles_by_group():
            return False
        group, began = Group.attach(name), time.monotonic()
        with contextlib.suppress(KeyboardInterrupt):  # a group that starts no calls must not stay
            for event in filter(None, drain_events(group, drain_s)):
                click.echo(drain_lines(event, is_interactive=True))
        group.stop(max(timeout_s - (time.monotonic() - began), timeout_s - drain_s))
        return True
