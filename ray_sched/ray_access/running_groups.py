"""The groups that run on this machine: this user has a small file for each host address with a group.

A file is stale when the group's supervisor is dead. The next command that reads it removes it, and whatever
the supervisor left behind. Containers and machines may share the folder. They leave each other's files alone.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import os
import pwd
import shutil
import socket
import time
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from typing import Final

from ray_sched.config import Config
from ray_sched.errors import AlreadyRunningError, ConfigError, NotRunningError
from ray_sched.journal.runtime_folder import runtime_folder
from ray_sched.ray_access import processes

RAY_TIMEOUT_S: Final = 5.0
"""Time that the head of a Ray cluster has to accept a connection."""
RESERVE_BYTES: Final = 1 << 18
"""The disk space that the state folder keeps for the files of groups, so that they start on a full disk."""
_RESERVE: Final = ".reserve"
_RESERVE_STEP_BYTES: Final = 1 << 12


@dataclass(frozen=True)
class RunningGroup:
    host: str
    group: str
    ray_address: str
    """`HOST:PORT` of the group's Ray cluster; empty while that starts."""
    pid: int
    """The supervisor's process id; 0 if the group was detached in an existing Ray cluster."""
    pid_started: int
    """When the supervisor started, in clock ticks since boot, as process ids are reused. Without a
    supervisor: when the group started, in Unix seconds."""
    folder: str = ""
    """Temporary files of the Ray cluster that was started for it."""
    machine: str = ""
    """Where the supervisor runs, as `processes.machine` returns it; empty: here."""
    drain_s: float = 0.0
    """Time that running calls have to finish at a stop; 0 for a group of `start()`."""
    machine_id: str = field(default_factory=processes.machine_id)
    """The machine that has started the group."""
    needs_token: bool = False
    """Whether its Ray cluster is known to require Ray's token."""

    @classmethod
    def of_this_process(cls, config: Config, drain_s: float, folder: str = "") -> RunningGroup:
        """Return the entry of a group that this process is about to start."""
        pid = os.getpid()
        started = processes.start_time(pid)
        return cls(config.host, config.group_name, "", pid, started, folder, processes.machine(), drain_s)

    @property
    def alive(self) -> bool:
        """False if its supervisor is dead."""
        if processes.was_restarted(self.machine):
            return False
        return not self.pid or processes.start_time(self.pid) == self.pid_started

    @property
    def is_elsewhere(self) -> bool:
        """Whether it belongs to another machine or container, whose processes cannot be seen from here."""
        if self.machine_id != processes.machine_id():
            return True
        return self.machine not in ("", processes.machine()) and not processes.was_restarted(self.machine)

    def cluster_is_gone(self) -> bool:
        """Return whether it has no supervisor and its Ray cluster accepts no connections."""
        return not self.pid and not accepts(self.ray_address, RAY_TIMEOUT_S)

    @property
    def mark(self) -> str:
        """The mark of the processes that its supervisor started."""
        return f"{self.pid}:{self.pid_started}"

    def clean_up(self, grace_s: float) -> None:
        """End the processes of its supervisor, by force after `grace_s`, and remove its temporary files."""
        if self.pid:
            processes.end(self.mark, grace_s)
        if self.folder:
            shutil.rmtree(self.folder, ignore_errors=True)


def check_connection(ray_address: str, timeout_s: float = RAY_TIMEOUT_S) -> None:
    """Raise NotRunningError if nothing accepts connections at `HOST:PORT`; Ray itself would try for
    minutes."""
    host, _, port = ray_address.rpartition(":")
    if host and port.isdigit():
        try:
            socket.create_connection((host, int(port)), timeout_s).close()
        except OSError as error:
            reason = error.strerror or error
            raise NotRunningError(f"no Ray cluster responds at {ray_address}: {reason}") from None


def accepts(address: str, timeout_s: float) -> bool:
    """Return whether something accepts connections at `HOST:PORT`."""
    try:
        check_connection(address, timeout_s)
    except NotRunningError:
        return False
    return True


def state_folder() -> Path:
    """Return the folder for the files of groups: RAY_SCHED_STATE_DIR, else ~/.local/state/ray_sched.

    A user without a writable home folder gets the runtime folder, which is temporary. Raises ConfigError if
    RAY_SCHED_STATE_DIR cannot be used.
    """
    return _persistent_folder() or runtime_folder("")


def _persistent_folder() -> Path | None:
    if configured := os.environ.get("RAY_SCHED_STATE_DIR"):
        if not _create_writable(Path(configured)):
            raise ConfigError(f"RAY_SCHED_STATE_DIR: cannot write to the folder {configured}")
        return Path(configured)
    homes = [os.environ.get("HOME", "")]
    with contextlib.suppress(KeyError):  # a container's user may have no entry
        # The entry comes first, because cron, sudo and systemd may set another HOME than a login.
        homes.insert(0, pwd.getpwuid(os.getuid()).pw_dir)
    folders = [Path(home, ".local", "state", "ray_sched") for home in homes if os.path.isabs(home)]
    return next(filter(_create_writable, folders), None)


def _create_writable(folder: Path) -> bool:
    """Create a folder if it is missing, and return whether this user can write to it."""
    with contextlib.suppress(OSError):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return os.access(folder, os.W_OK | os.X_OK)


def log_file(host: str) -> Path:
    """Return the log of the groups on a host. Each start appends to it."""
    return _file(host).with_suffix(".log")


def store_file(name: str, host: str) -> Path:
    """Return the default store of the group with a name, and create its folder. Raises ConfigError.

    The file does not depend on the hostname, which changes with each new container. But if another machine
    has the file open for its group on this host, this machine gets a file of its own.
    """
    from ray_sched.kvs.sqlite_connections import is_open

    if (folder := _persistent_folder()) is None:
        raise ConfigError(
            "cannot keep a persistent store, because this user has no writable home folder; set HOME or "
            "RAY_SCHED_STATE_DIR, or pass --kvs-path FILE or --temporary"
        )
    file = folder.absolute() / "stores" / f"{name}.db"
    own = file.with_name(f"{name}@{processes.machine_id()}.db")
    entry = _read(folder / f"{host}.json")
    try:
        file.parent.mkdir(mode=0o700, exist_ok=True)
        is_taken = entry is not None and entry.is_elsewhere and is_open(str(file))
    except OSError as error:
        raise ConfigError(
            f"cannot keep the store in {file.parent}: {error.strerror}; pass --kvs-path FILE, or --temporary"
        ) from None
    return own if is_taken or own.exists() else file


def claim(entry: RunningGroup) -> None:
    """Write the group's file.

    Raises AlreadyRunningError if a group runs or starts on this host, and ConfigError.
    """
    _fill_reserve()
    draft = _write_draft(entry)
    try:
        while True:
            try:
                # Fails if the file exists: of two groups that start at the same time, one wins.
                os.link(draft, _file(entry.host))
                return
            except FileExistsError:
                other = find(entry.host)
            if other is not None and other.cluster_is_gone():
                forget(other)
            elif other is not None:
                where = f"process {other.pid}" if other.pid else f"in the Ray cluster at {other.ray_address}"
                raise AlreadyRunningError(
                    f"a scheduler group is already running on {entry.host} ({where}); stop it with: "
                    f"ray-sched down --host {entry.host}"
                )
    finally:
        draft.unlink()


def set_ray_address(entry: RunningGroup, ray_address: str) -> None:
    """Write the Ray cluster to which this process has connected."""
    needs_token = os.environ.get("RAY_AUTH_MODE") == "token"
    _overwrite(replace(entry, ray_address=ray_address, needs_token=needs_token))


def detach(entry: RunningGroup) -> RunningGroup:
    """Write that the group runs without the process that started it, in an existing Ray cluster."""
    detached = replace(entry, pid=0, pid_started=int(time.time()), machine="")
    _overwrite(detached)
    return detached


def forget(entry: RunningGroup) -> None:
    """Remove the group's file, unless it belongs to another group by now."""
    current = _read(_file(entry.host))
    if current is not None and (current.mark == entry.mark if entry.pid else current == entry):
        _file(entry.host).unlink(missing_ok=True)
        _fill_reserve()


def find(host: str) -> RunningGroup | None:
    """Return the group that runs or starts on a host. Cleans up after a dead supervisor, whose group keeps
    running if it is in an existing Ray cluster.
    """
    file = _file(host)
    entry = _read(file)
    if entry is None or entry.is_elsewhere:  # another machine may have claimed the file just now
        return None
    if entry.alive:
        return entry
    entry.clean_up(grace_s=0.0)
    file.unlink(missing_ok=True)
    return detach(entry) if entry.ray_address and not entry.folder else None


def find_all() -> list[RunningGroup]:
    files = state_folder().glob("*.json")
    hosts = sorted({file.stem.partition("@")[0] for file in files})
    return [entry for host in hosts if (entry := find(host)) is not None]


def advice_for(host: str) -> str:
    """Return what a user can do if no group runs on a host."""
    if others := [entry.host for entry in find_all()]:
        return f"pass one of your groups as --host: {', '.join(others)}"
    return f"start one with: ray-sched up --host {host}"


def only(group: str | None = None) -> RunningGroup:
    """Return the group of that name, or the only one that runs. Raises NotRunningError."""
    entries = [entry for entry in find_all() if group in (None, entry.group)]
    if not entries:
        which = f"no scheduler group {group!r}" if group else "no scheduler group"
        raise NotRunningError(
            f"{which} of this user is running on this machine; start one with: ray-sched up"
        )
    if len(entries) > 1:
        raise NotRunningError(
            f"several scheduler groups are running; specify one of {', '.join(e.group for e in entries)}"
        )
    return entries[0]


def _file(host: str) -> Path:
    """Return the file of a host. If another machine uses it, this one has a file of its own."""
    file = state_folder() / f"{host}.json"
    here = hashlib.sha256(processes.machine().encode()).hexdigest()[:8]
    own = file.with_name(f"{host}@{here}.json")
    entry = _read(file)
    return own if own.exists() or (entry is not None and entry.is_elsewhere) else file


def _overwrite(entry: RunningGroup) -> None:
    _write_draft(entry).replace(_file(entry.host))
    _fill_reserve()


def _write_draft(entry: RunningGroup) -> Path:
    """Write an entry to a new file that only this user can read. Raises ConfigError."""
    folder = state_folder()
    draft = folder / f".{entry.host}.{os.urandom(8).hex()}"
    while True:
        try:
            draft.touch(0o600)
            draft.write_text(json.dumps(asdict(entry)))
            return draft
        except OSError as error:
            draft.unlink(missing_ok=True)
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not _shrink_reserve():
                raise ConfigError(f"cannot write to the state folder {folder}: {error.strerror}") from None


def _fill_reserve() -> None:
    """Extend the reserve to `RESERVE_BYTES`, as far as the disk has space."""
    with contextlib.suppress(OSError), (state_folder() / _RESERVE).open("ab", buffering=0) as file:
        file.write(os.urandom(max(0, RESERVE_BYTES - file.tell())))  # a file system may compress zeros


def _shrink_reserve() -> bool:
    """Free a small part of the reserve, because a log may take what is left over. False if there is none."""
    reserve = state_folder() / _RESERVE
    with contextlib.suppress(OSError):
        if size := reserve.stat().st_size:
            os.truncate(reserve, max(0, size - _RESERVE_STEP_BYTES))
            return True
    return False


def _read(file: Path) -> RunningGroup | None:
    try:
        found = json.loads(file.read_text())
        # Later versions may add fields.
        names = (each.name for each in fields(RunningGroup))
        return RunningGroup(**{name: found[name] for name in names if name in found})
    except FileNotFoundError:
        return None
    except (ValueError, TypeError):  # it is damaged
        file.unlink(missing_ok=True)
        return None
