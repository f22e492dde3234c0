"""`ray-sched up`: starts the supervisor of a group, and prints what it reports."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, BinaryIO, Final

import click

from ray_sched.cli.common import OWN_NAME_IP
from ray_sched.cli.stopping import drain_lines
from ray_sched.cluster.launch.bound_ports import check_free, is_own_address
from ray_sched.cluster.launch.supervisor import (
    DETACH,
    FORWARDED,
    INTERRUPTED,
    OnEvent,
    exit_code,
    forget_ended,
    spawn,
    start_group,
)
from ray_sched.config import Config
from ray_sched.errors import ConfigError, RaySchedError
from ray_sched.ray_access import ray_connection, ray_environment, running_groups
from ray_sched.serialization.bytecode_versions import warning_of_store

_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def with_store(config: Config, name: str) -> Config:
    """Return the settings with the default store of a name, if the group needs one. Raises ConfigError."""
    if config.kvs.path or config.kvs.temporary or config.join:
        return config
    if config.ray_address and not is_own_address(config.host):
        raise ConfigError(
            f"{config.host} is another machine, whose state folder is not known here: run this command "
            "there, or pass --kvs-path FILE or --temporary"
        )
    return config.replace(**{"kvs.path": str(running_groups.store_file(name, config.host))})


def start(config: Config, detach: bool, on_event: OnEvent | None = None) -> int:
    """Start a group, and return the exit code once it has stopped. With `detach`, return when it is ready.

    A signal to this process stops the group; a second one does so at once. A group that is detached in an
    existing Ray cluster has no supervisor. By default, the events are printed.
    """
    ray_environment.check_version()
    forget_ended(config.host)
    on_event = on_event or StartEvents(config, detach).show
    if detach and config.ray_address:
        with signals_interrupt():
            return _start_in_cluster(config, on_event)
    log = running_groups.log_file(config.host)
    supervisor, events = spawn(config, config.stop_timeout_s)
    with signals_interrupt(), events:
        code = _watch(supervisor, detach, events, on_event)
    if code is None:
        on_event({"error": f"the group's supervisor exited unexpectedly; see {log}"})
        return 1
    return code


def _watch(
    supervisor: subprocess.Popen[bytes], detach: bool, events: BinaryIO, on_event: OnEvent
) -> int | None:
    """Return the exit code, or None if the supervisor failed without an error event."""
    assert supervisor.stdin is not None
    is_explained = False
    with supervisor.stdin as stdin:
        while True:
            try:
                for line in events:
                    event = json.loads(line)
                    on_event(event)
                    if "ready" in event and detach:
                        stdin.write(DETACH)
                        return 0
                    is_explained |= "error" in event
                code = supervisor.wait()
                return code if is_explained or code == 0 else None
            except KeyboardInterrupt:
                is_explained = True
                supervisor.send_signal(FORWARDED)


@contextlib.contextmanager
def signals_interrupt() -> Iterator[None]:
    """Raise KeyboardInterrupt for signals that end a process, even for a SIGINT that the shell ignores."""

    before = {number: signal.signal(number, signal.default_int_handler) for number in _SIGNALS}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _start_in_cluster(config: Config, on_event: OnEvent) -> int:
    entry = running_groups.RunningGroup.of_this_process(config, config.stop_timeout_s)
    entry = replace(entry, ray_address=config.ray_address)
    try:
        ray_connection.connect(config.ray_address)
        running_groups.claim(entry)
        check_free(config)
        start_group(config, on_event)
        running_groups.detach(entry)
    except RaySchedError as error:
        on_event({"error": str(error)})
        return exit_code(error)
    except KeyboardInterrupt:
        return INTERRUPTED
    finally:
        running_groups.forget(entry)  # this leaves the file of a detached group, or of another one
        ray_connection.disconnect()
    on_event({"ready": config.host})
    return 0


def who_can_run_code(config: Config) -> str:
    """Return one line that says whom a group admits."""
    security = config.security
    if config.user_ids:
        users = "you, root and the users of security.users" if security.users else "you and root"
        return f"Only {users} can run code here{', with an access key' if security.curve else ''}."
    if security.curve:
        return "Only you and clients with an access key can run code here."
    if config.host.startswith("127."):
        return "Every user of this machine can run code here as you. To prevent that, omit --no-private."
    return f"Anyone who can reach {config.host} can run code here as you."


def what_is_persisted(config: Config) -> str:
    """Return one line that says where a group's store is."""
    if config.join:
        return "The primary has the store and the jobs."
    what = "The store and the jobs" if config.has_own_store else "The jobs"
    if config.kvs.path:
        return f"{what} are persisted in {config.kvs.path}"
    return f"{what} are lost when the group stops."


def warnings(config: Config) -> Iterator[str]:
    """Yield a warning for each way in which other machines can run code here, or clients cannot connect."""
    if config.host == OWN_NAME_IP:
        yield (
            f"ray-sched: warning: other machines cannot connect, because {OWN_NAME_IP} is a loopback address "
            "(see /etc/hosts); to admit them, pass this machine's IP address as --host"
        )
    if config.security.curve:
        from ray_sched.wire.curve import Keys, read_clients

        with contextlib.suppress(ConfigError):  # only the group's own machine needs the keys
            if keys := Keys.of_group(config.security.curve):
                yield from (f"ray-sched: warning: {problem}" for problem in read_clients(keys)[1])
    if not config.security.curve and not config.host.startswith("127."):
        yield (
            f"ray-sched: warning: anyone who can reach {config.host} can run code here; set security.curve, "
            "or close the ports with a firewall (docs/security.md)"
        )
    if config.web.port and not config.web_host.startswith("127."):
        yield (
            f"ray-sched: warning: anyone who can reach {config.web_url_host} and has the token can run code "
            "here, and the token is sent unencrypted; use an HTTPS reverse proxy (docs/http.md)"
        )


def store_warnings(facts: Mapping[str, Any]) -> list[str]:
    """Return a warning if the facts of a part say that the store has bytecode of another Python."""
    python = facts.get("other_python")
    return [f"ray-sched: warning: {warning_of_store(python)}"] if python else []


class StartEvents:
    """Prints the events of a supervisor."""

    def __init__(self, config: Config, detached: bool) -> None:
        self._detached = detached
        self._began = time.monotonic()
        self._config = config
        self._url = ""
        self._store_warnings: list[str] = []

    def show(self, event: Mapping[str, Any]) -> None:
        if "part" in event and event["facts"].get("is_late"):
            click.echo(
                f"  {event['part']:<20} is still starting; calls run without it. See: ray-sched status"
            )
        elif "part" in event:
            self._store_warnings += store_warnings(event["facts"])
            facts = {key: value for key, value in event["facts"].items() if value not in ("", None)}
            self._url = facts.pop("url", self._url)
            facts.pop("other_python", None)
            shown = "  ".join(f"{key} {facts[key]}" for key in facts if key not in ("role", "pid"))
            seconds = time.monotonic() - self._began
            click.echo(f"  {event['part']:<20} ready {seconds:6.1f} s   {shown}".rstrip())
        elif "ready" in event:
            self._show_next_steps(event["ready"])
            for warning in [*warnings(self._config), *self._store_warnings]:
                click.echo(warning, err=True)
        elif "stopping" in event:
            click.echo("Stopping everything ...")
        elif "running" in event:
            click.echo(drain_lines(event, is_interactive=True))
        elif "error" in event:
            click.echo(f"ray-sched: {event['error']}", err=True)

    def _show_next_steps(self, host: str) -> None:
        command, python = _as_typed("ray-sched"), _as_typed("python3")
        where = "" if host == "127.0.0.1" else f" --host {host}"
        page = f"\nWeb page: {self._url}\n" if self._url else ""
        click.echo(
            f"""
The scheduler group on {host} is ready. Try it{"" if self._detached else " in another terminal"}:

  {python} -c "import ray_sched; c = ray_sched.connect('{host}'); c.function(lambda x: x + 1, name='incr')"
  {command} call incr 41{where}
  {command} status{where}
{page}
{who_can_run_code(self._config)}
{what_is_persisted(self._config)}
{"Stop it with:" if self._detached else "Stop it with Ctrl-C, or:"} {command} down{where}"""
        )


def _as_typed(name: str) -> str:
    """Return the name of a command in this Python environment, or its path if the shell would not find it."""
    path = os.path.join(os.path.dirname(sys.executable), name)
    return name if shutil.which(name) == path else path
