"""The supervisor of a group: a process that starts Ray and the actors, and stops them on a signal.

`spawn` runs it in a session of its own, so that Ctrl-C in a terminal reaches neither it nor
Ray's processes. It reads the configuration from its standard input, and writes events to the pipe whose file
descriptor is its argument.

SIGTERM stops the group when its running calls have finished, and a second one kills everything at once. When
the process that started it dies, standard input ends, and that stops the group, too, unless DETACH came
before. The processes of its own Ray cluster outlast SIGTERM, which systemd sends to all of them at once.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import importlib
import json
import logging
import os
import pickle
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NoReturn

from ray_sched.cluster import names
from ray_sched.cluster.bulk_imports import without_collections
from ray_sched.cluster.launch import ray_cluster
from ray_sched.cluster.launch.bound_ports import check_free
from ray_sched.config import Config
from ray_sched.errors import ConfigError, NotRunningError, RaySchedError
from ray_sched.journal.runtime_folder import keep_from_ageing
from ray_sched.ray_access import named_actors, processes, ray_connection, ray_environment, running_groups
from ray_sched.wire.socket_owners import knows_owners

if TYPE_CHECKING:
    from ray_sched.cluster.group import Group

log = logging.getLogger(__name__)

OnEvent = Callable[[Mapping[str, Any]], None]
"""Gets the supervisor's events:

- `{"part": role, "facts": {...}}` for each part that is ready, and then `{"ready": host}`;
- `{"usable": host}` as soon as calls can run;
- `{"stopping": True}` when the stop begins;
- those of `drain_events` while the stop waits for calls;
- `{"error": text}` after a failure.
"""

INTERRUPTED: Final = 130
MAX_LOG_BYTES: Final = 50_000_000
"""A larger log becomes `HOST.log.1`, and replaces the one before it."""
DETACH: Final = b"."
"""On standard input: the group keeps running after standard input is closed."""
FORWARDED: Final = signal.SIGUSR1
"""The signal with which the process that started the supervisor passes on a signal of its own."""
STOP_NOW: Final = signal.SIGUSR2
"""Stops the group cleanly, but does not wait for running calls."""
KILL: Final = signal.SIGHUP
"""Kills everything at once. Two SIGTERMs in quick succession may arrive as one."""
SAME_SIGNAL_S: Final = 1.0
"""Within this time, a signal and a forwarded one count as one: it was sent to all processes."""
PROGRESS_S: Final = 10.0
"""Time between two events of a drain."""
_NODE_SPAWNED_S: Final = 0.5
"""The usual time in which `ray.init` starts its processes. Other work would delay that."""
_SHOWN_CALLS: Final = 5
_SEARCHED_CALLS: Final = 200


def exit_code(error: RaySchedError) -> int:
    """Return 2 for an invalid setting, like click for a wrong option, and 1 for other errors."""
    return 2 if isinstance(error, ConfigError) else 1


def forget_ended(host: str) -> None:
    """Remove the host's file if its group has ended, and a new Ray cluster has the old one's address."""
    entry = running_groups.find(host)
    if entry is None or entry.pid or entry.cluster_is_gone():
        return
    # Without a connection, the file stays: the group may still run.
    with contextlib.suppress(NotRunningError), ray_connection.connected(entry.ray_address):
        if entry.group not in named_actors.roles_by_group():
            running_groups.forget(entry)


def spawn(
    config: Config, drain_s: float, *, calls_first_s: float = 0.0
) -> tuple[subprocess.Popen[bytes], BinaryIO]:
    """Start a supervisor. Return its process, and its events as lines of JSON.

    At its stop, running calls have `drain_s` to finish. For `calls_first_s` see `Group.start`.
    """
    own_cluster = ray_environment.for_own_cluster(os.environ, config.executors_on_host)
    file = running_groups.log_file(config.host)
    reader, writer = os.pipe()
    # The supervisor empties the file when it gets too large, so all processes have to append.
    with open(os.open(file, os.O_CREAT | os.O_WRONLY | os.O_APPEND, 0o600), "wb") as output:
        process = subprocess.Popen(
            [sys.executable, "-m", "ray_sched.cluster.launch.supervisor", str(writer)],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            pass_fds=[writer],
            env=os.environ if config.ray_address else own_cluster,
            start_new_session=True,
        )
    os.close(writer)
    assert process.stdin is not None
    pickle.dump((config, drain_s, calls_first_s), process.stdin)
    process.stdin.flush()
    return process, os.fdopen(reader, "rb")


def start_group(
    config: Config,
    on_event: OnEvent,
    on_interrupt: Callable[[Group], None] | None = None,
    *,
    calls_first_s: float = 0.0,
) -> Group:
    from ray_sched.cluster.group import Group

    def on_usable() -> None:
        on_event({"usable": config.host})
        gc.enable()

    return Group.start(
        config,
        lambda role, facts, _: on_event({"part": role, "facts": facts}),
        on_usable=on_usable,
        on_interrupt=on_interrupt,
        calls_first_s=calls_first_s,
    )


def drain_events(group: Group, drain_s: float) -> Iterator[dict[str, Any] | None]:
    """Drain a group. Yield what it waits for every PROGRESS_S, and None in between, so the caller can leave.

    An event is `{"running": count, "wait_s": time left, "longest": [(function, id, age in seconds), ...]}`.
    """
    began = time.monotonic()
    periods = 0
    for running in group.drain(drain_s):
        if running and time.monotonic() >= began + periods * PROGRESS_S:
            yield {"running": running, "wait_s": drain_s - periods * PROGRESS_S, "longest": _longest(group)}
            periods = int((time.monotonic() - began) / PROGRESS_S) + 1
        else:
            yield None


def _longest(group: Group) -> list[tuple[str, str, float]]:
    reports = group.ask("recent_calls", {names.INGRESS: (_SEARCHED_CALLS,)})[names.INGRESS]
    if not isinstance(reports, list):  # the Ingress has not answered
        return []
    running = sorted((each for each in reports if each.state == "running"), key=lambda each: each.sent_at)
    return [(each.name, each.id, time.time() - each.sent_at) for each in running[:_SHOWN_CALLS]]


def _supervise(config: Config, drain_s: float, on_event: OnEvent, calls_first_s: float) -> int:
    folder = "" if config.ray_address else tempfile.mkdtemp(prefix="ray_sched-", dir="/tmp")
    if folder:
        keep_from_ageing(Path(folder))
    entry = running_groups.RunningGroup.of_this_process(config, drain_s, folder)
    os.environ[processes.MARK] = entry.mark
    processes.adopt_orphans()
    signals = _Signals(entry)
    try:
        signals.install()
        _check_security(config)
        running_groups.claim(entry)
        check_free(config)
        return _run(config, on_event, signals, entry, calls_first_s)
    except KeyboardInterrupt:
        return INTERRUPTED
    except RaySchedError as error:
        on_event({"error": str(error)})
        return exit_code(error)
    except Exception as error:  # Ray's errors, for example for a runtime_env that it cannot set up
        log.exception("the supervisor has failed")
        reason = " ".join(str(error).strip().splitlines()[-2:])
        on_event({"error": f"{type(error).__name__}: {reason}; see {running_groups.log_file(config.host)}"})
        return 1
    finally:
        entry.clean_up(grace_s=0.0)
        running_groups.forget(entry)


def _check_security(config: Config) -> None:
    """Raise ConfigError at once if the group could accept no connection, before any actor starts."""
    if config.user_ids and not knows_owners(config.host):
        raise ConfigError(
            "this system cannot identify the Unix user of a connection, so a group cannot be private here: "
            "set RAY_SCHED_SECURITY_PRIVATE=false, or use security.curve if others share the machine"
        )
    if config.security.curve and not config.ray_address:
        from ray_sched.wire.curve import check_keys

        check_keys(config.security.curve)


def _ray_servers(head: str) -> list[str]:
    """Return the address of this Ray node, and that of the head if this process has started it."""
    import ray

    here = ray.get_runtime_context().get_node_id()
    own = next(node for node in ray.nodes() if node["NodeID"] == here)
    node = f"tcp://{own['NodeManagerAddress']}:{own['NodeManagerPort']}"
    return [node, f"tcp://{head}"] if head else [node]


def _run(
    config: Config,
    on_event: OnEvent,
    signals: _Signals,
    entry: running_groups.RunningGroup,
    calls_first_s: float,
) -> int:
    from ray_sched.wire.sockets import refuses  # whoever calls `spawn` need not wait for ZeroMQ's import

    def check_ray() -> None:
        if any(map(refuses, needed)):
            undo.pop_all()  # Ray's functions would wait for the node
            if not entry.folder:
                running_groups.detach(dataclasses.replace(entry, ray_address=address))
            raise NotRunningError("the Ray node of this group has exited, which stopped the group")

    def drain(group: Group) -> None:
        signals.interrupt = False
        for event in drain_events(group, entry.drain_s):
            check_ray()
            if signals.is_urgent:
                return
            if event:
                on_event(event)

    group = None
    with contextlib.ExitStack() as undo:
        # An interrupted start or stop of Ray leaves processes behind.
        with signals.deferred():
            address = _start_ray(config, entry, undo, signals)
        try:
            needed = _ray_servers(address if entry.folder else "")
            on_event({"part": "ray", "facts": {"address": address}})
            group = start_group(config, on_event, drain, calls_first_s=calls_first_s)
            undo.callback(group.stop, config.stop_timeout_s)
            on_event({"ready": config.host})
            while not signals.received:
                # An exception that a signal handler raises within a destructor is lost. So look again.
                time.sleep(1.0)
                _limit_log(running_groups.log_file(config.host))
                processes.reap()
                check_ray()
        except KeyboardInterrupt:
            pass
        finally:
            signals.interrupt = False
        on_event({"stopping": True})
        if group is None:
            return INTERRUPTED
        try:
            check_ray()
            drain(group)
        except NotRunningError:  # the signal has reached an existing Ray cluster, too
            log.warning("the Ray node of this group exited before the group stopped")
    return 0


def _limit_log(log: Path) -> None:
    """Move the content of a large log to another file. All writers keep this one open."""
    with contextlib.suppress(OSError):
        if log.stat().st_size > MAX_LOG_BYTES:
            older = log.with_name(f"{log.name}.1")
            older.unlink(missing_ok=True)
            shutil.copy(log, older)
            os.truncate(log, 0)


def _start_ray(
    config: Config, entry: running_groups.RunningGroup, undo: contextlib.ExitStack, signals: _Signals
) -> str:
    """Start a Ray cluster, or connect to the configured one. Returns its address. Raises NotRunningError."""
    address = config.ray_address
    if address:
        ray_connection.connect(address)
        undo.callback(ray_connection.disconnect)
    else:
        with without_collections():
            importlib.import_module("ray")
        # `clean_up` ends these processes: `disconnect` would wait for them to obey SIGTERM.
        with processes.sigterm_blocked(), _importing_actors():
            try:
                address = ray_cluster.start_local_cluster(entry.folder, show_logs=True)
            except NotRunningError as error:
                if signals.received:
                    raise KeyboardInterrupt from error
                log.warning("%s; retrying once", error)
                processes.end(entry.mark, grace_s=0.0)
                address = ray_cluster.start_local_cluster(entry.folder, show_logs=True)
    running_groups.set_ray_address(entry, address)
    return address


@contextlib.contextmanager
def _importing_actors() -> Iterator[None]:
    """Import the actors' classes in a thread, while Ray's start waits a second or more for the node."""

    def import_all() -> None:
        from ray_sched.cluster.group import PARTS

        for cls in PARTS.values():
            importlib.import_module(cls.partition(":")[0])

    thread = threading.Timer(_NODE_SPAWNED_S, import_all)
    thread.start()
    try:
        yield
    finally:
        thread.join()


class _Signals:
    """Handles signals: the first one raises KeyboardInterrupt, the second kills everything at once."""

    def __init__(self, entry: running_groups.RunningGroup) -> None:
        self.received = False
        self.interrupt = True
        """Whether the first signal raises KeyboardInterrupt; else it only sets `received`."""
        self.is_urgent = False
        """Whether STOP_NOW has come."""
        self._entry = entry
        self._first: tuple[int, float] | None = None
        """The first signal and its time, until its duplicate (direct or forwarded) has come."""

    def install(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT, FORWARDED, STOP_NOW, KILL):
            signal.signal(number, self._on_signal)

    @contextlib.contextmanager
    def deferred(self) -> Iterator[None]:
        """Put off a signal's KeyboardInterrupt until the block ends. Then replace Ray's signal handlers."""
        self.interrupt = False
        try:
            yield
        except SystemExit:  # Ray's own handler of SIGTERM raises it
            self.received, self._first = True, self._first or (signal.SIGTERM, time.monotonic())
        finally:
            self.install()
            self.interrupt = True
        if self.received:
            raise KeyboardInterrupt

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        if number == KILL:
            self._kill_everything()
        self.is_urgent |= number == STOP_NOW
        if not self.received:
            self.received, self._first = True, (number, time.monotonic())
            if self.interrupt:
                raise KeyboardInterrupt
        elif number != STOP_NOW and not self._repeats_first(number):
            self._kill_everything()

    def _repeats_first(self, number: int) -> bool:
        if self._first is None:
            return False
        (first, at), self._first = self._first, None
        return (number == FORWARDED) != (first == FORWARDED) and time.monotonic() - at < SAME_SIGNAL_S

    def _kill_everything(self) -> NoReturn:
        self._entry.clean_up(grace_s=0.0)
        running_groups.forget(self._entry)
        os._exit(INTERRUPTED)


def _stop_with(stdin: int) -> None:
    # Not through sys.stdin: the interpreter cannot exit while a thread holds its lock.
    if os.read(stdin, 1) != DETACH:
        log.info("the parent process has exited")
        os.kill(os.getpid(), FORWARDED)


def _main() -> int:
    gc.disable()  # until the group is usable: imports leave hardly any garbage
    descriptor = int(sys.argv[1])
    config, drain_s, calls_first_s = pickle.load(sys.stdin.buffer)
    logging.basicConfig(
        level=config.log_level,
        format="%(asctime)s level=%(levelname)s supervisor %(message)s",
        datefmt="%Y-%m-%d %H:%M:%S %Z",
    )
    os.set_inheritable(descriptor, False)
    pipe = os.fdopen(descriptor, "w")
    threading.Thread(target=_stop_with, args=(sys.stdin.fileno(),), daemon=True).start()

    def on_event(event: Mapping[str, Any]) -> None:
        line = json.dumps(event, default=str)
        log.info("%s", re.sub(r"token=[^\"&]*", "token=...", line))
        with contextlib.suppress(BrokenPipeError):  # a detached group has no reader
            pipe.write(line + "\n")
            pipe.flush()

    return _supervise(config, drain_s, on_event, calls_first_s)


if __name__ == "__main__":
    code = _main()
    logging.shutdown()
    os._exit(code)  # because Ray's functions for the end of a process wait for a node that has died
