"""The Ray cluster of a group: one that is started for it, or an existing one."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ray_sched.cluster import names, ray_environment, ray_internals
from ray_sched.cluster.launch import running_groups
from ray_sched.config.cores import usable_cores
from ray_sched.errors import ConfigError, NotRunningError

_OBJECT_STORE_BYTES: Final = 256 * 2**20
"""Small, because only calls through the Scheduler's actor handle use Ray's object store."""

_LOOPBACK: Final = "LOCALHOST"
"""The host in the address of a Ray cluster that listens on 127.0.0.1 only. Ray replaces `127.0.0.1` and
`localhost` with the machine's outward address, but not this spelling.
See https://github.com/ray-project/ray/issues/26293."""


def start_local_cluster(folder: str, show_logs: bool = False) -> str:
    """Start a Ray cluster of one node that listens on loopback only, and connect this process to it. It ends
    with this process.

    Return its address, `LOCALHOST:PORT`, which Ray's own commands accept, too. Raises NotRunningError.

    The variables of `ray_environment.OWN_CLUSTER` must have been set before this process imported Ray. The
    path of `folder`, for Ray's files, must be short: Unix sockets allow 107 characters.
    """
    import ray

    use_token()
    try:
        with (
            ray_environment.variables(_files_in(folder)),
            ray_internals.without_api_server(),
        ):
            context = ray.init(log_to_driver=show_logs, **_local_options())
    except Exception as error:  # Ray has no class for it
        raise NotRunningError(f"Ray did not start: {error}") from error
    return _reachable(context.address_info["gcs_address"])


@contextlib.contextmanager
def local_mode() -> Iterator[None]:
    """Run Ray in its local mode within the block."""
    with (
        tempfile.TemporaryDirectory(prefix="ray_sched-", dir="/tmp", ignore_cleanup_errors=True) as folder,
        ray_environment.variables({**ray_environment.OWN_CLUSTER, **_token_variables(), **_files_in(folder)}),
    ):
        import ray

        with _log_handlers_kept(), warnings.catch_warnings():
            # Ray warns that later versions have no local mode.
            warnings.simplefilter("ignore", FutureWarning)
            ray.init(local_mode=True, **_local_options())
        try:
            yield
        finally:
            ray.shutdown()


def use_token() -> None:
    """Let Ray find this user's token, in this process and in those that it starts."""
    os.environ.update(_token_variables())


def _token_variables() -> dict[str, str]:
    """Create this user's token if it is missing. Return the variables with which Ray finds it.

    Ray creates one, too. But before 2.60 everybody can read it, before 2.61 two programs that start at the
    same time create different ones, and it fails without a home folder.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return {}
    try:
        _create_token(Path.home() / ".ray" / "auth_token")
    except (OSError, RuntimeError):
        token = running_groups.state_folder() / "auth_token"
        _create_token(token)
        return {"RAY_AUTH_TOKEN_PATH": str(token)}
    return {}


def _create_token(path: Path) -> None:
    """Create a token that only this user can read, unless there is one."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_once(path, secrets.token_hex(32))


def first_value(file: Path, value: str) -> str:
    """Return the text of a file, after creating it with `value` if it is missing. Raises ConfigError."""
    try:
        if not file.exists():
            write_once(file, value)
        if text := file.read_text().strip():
            return text
    except OSError as error:
        raise ConfigError(f"{file}: cannot be used: {error.strerror}") from None
    raise ConfigError(f"{file} is empty: delete it, so that it gets a new value")


def write_once(path: Path, text: str) -> None:
    """Create a file that only this user can read, unless it exists."""
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as draft:
        draft.write(text)
        draft.flush()
        os.fsync(draft.fileno())
        with contextlib.suppress(FileExistsError):
            os.link(draft.name, path)
    path.chmod(0o600)


def _reachable(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"{_LOOPBACK}:{port}" if host in ("127.0.0.1", "localhost") else address


def _files_in(folder: str) -> dict[str, str]:
    # Ray makes a subfolder that everybody may read, but leaves this folder private.
    return {"RAY_TMPDIR": folder}


@contextlib.contextmanager
def _log_handlers_kept() -> Iterator[None]:
    """Restore the handlers of Ray's logger, which `ray.init(configure_logging=False)` removes."""
    logger = logging.getLogger("ray")
    handlers = logger.handlers[:]
    try:
        yield
    finally:
        logger.handlers[:] = handlers


def _local_options() -> dict[str, Any]:
    return {
        "address": "local",  # whatever RAY_ADDRESS says
        "namespace": names.NAMESPACE,
        "include_dashboard": False,
        "configure_logging": False,
        "logging_level": logging.ERROR,
        "object_store_memory": _OBJECT_STORE_BYTES,
        # Ray ignores the CPU affinity, and starts a worker for each CPU:
        # https://github.com/ray-project/ray/issues/34846
        "num_cpus": usable_cores(),
    }


def connect(
    address: str,
    timeout_s: float = running_groups.RAY_TIMEOUT_S,
) -> None:
    """Connect this process to the Ray cluster at `HOST:PORT`, or `auto`. Raises NotRunningError.

    RAY_AUTH_MODE must be the same as on the cluster's nodes. If this user supervises a group of that cluster
    here, this function sets it until `ray.shutdown`; so the commands import Ray only afterwards.
    """
    address = _reachable(address)
    running_groups.check_connection(address, timeout_s)
    with contextlib.ExitStack() as token:
        if _needs_token(address):
            token.enter_context(ray_environment.variables(ray_environment.TOKEN | _token_variables()))
        if address.startswith(_LOOPBACK):
            token.enter_context(ray_environment.variables(ray_environment.SYSTEM_RESOLVER))
        uv = {name: os.environ.get(name, value) for name, value in ray_environment.WITHOUT_UV.items()}
        with ray_environment.variables(uv):
            _join(address)
        ray_internals.after_shutdown(token.pop_all().close)


def _needs_token(address: str) -> bool:
    if "RAY_AUTH_MODE" in os.environ and not address.startswith(_LOOPBACK):
        return False
    supervised = [entry for entry in running_groups.find_all() if entry.pid and entry.ray_address == address]
    return any(entry.folder or entry.needs_token for entry in supervised)


@contextlib.contextmanager
def connected(address: str) -> Iterator[None]:
    """Connect a command to a Ray cluster within the block. Raises NotRunningError."""
    connect(address)
    try:
        yield
    finally:
        disconnect()


def _join(address: str) -> None:
    import ray
    from ray.exceptions import RayError

    try:
        with _log_handlers_kept():
            ray.init(
                address=address,
                namespace=names.NAMESPACE,
                log_to_driver=False,
                configure_logging=False,
                logging_level=logging.ERROR,
            )
    except (ConnectionError, RuntimeError, RayError) as error:
        mode = os.environ.get("RAY_AUTH_MODE", "not set")
        raise NotRunningError(
            f"could not join the Ray cluster at {address}: {error} (RAY_AUTH_MODE is {mode}; "
            "it must be the same as on the cluster's nodes)"
        ) from error


def disconnect() -> None:
    """Leave the cluster. One that this process started ends."""
    import ray

    ray.shutdown()
