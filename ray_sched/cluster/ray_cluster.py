"""The Ray cluster of a group: one that is started for it, or an existing one."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from ray_sched.cluster import ray_environment, running_groups
from ray_sched.cluster.running_groups import RAY_TIMEOUT_S
from ray_sched.errors import NotRunningError

_OBJECT_STORE_BYTES: Final = 256 * 2**20
"""Small, because only calls through the Scheduler's actor handle use Ray's object store."""

_LOOPBACK: Final = "LOCALHOST"
"""The host in the address of a Ray cluster that listens on 127.0.0.1 only. Ray replaces `127.0.0.1` and
`localhost` with the machine's outward address, but not this spelling."""


_helpers: list[Callable[[], None]] = []


def start_helpers() -> None:
    """Start Ray's processes for logs and `ray status`, which `start_local_cluster` has left out."""
    while _helpers:
        _helpers.pop()()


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
        _helpers.clear()
        with ray_environment.without_helpers(_helpers):
            context = ray.init(log_to_driver=show_logs, **_local_options(folder))
    except Exception as error:  # Ray has no class for it
        raise NotRunningError(f"Ray did not start: {error}") from error
    return _reachable(context.address_info["gcs_address"])


def start_local_mode(folder: str) -> None:
    ray_environment.set_variables(ray_environment.OWN_CLUSTER)
    import ray

    use_token()
    with warnings.catch_warnings():
        # Ray warns that later versions have no local mode.
        warnings.simplefilter("ignore", FutureWarning)
        ray.init(local_mode=True, **_local_options(folder))


def use_token() -> None:
    """Let Ray find this user's token, and create it if it is missing.

    Ray creates one, too. But before 2.60 everybody can read it, before 2.61 two programs that start at the
    same time create different ones, and it fails without a home folder.
    """
    if os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH"):
        return
    try:
        _create_token(Path.home() / ".ray" / "auth_token")
    except (OSError, RuntimeError):
        token = running_groups.state_folder() / "auth_token"
        _create_token(token)
        os.environ["RAY_AUTH_TOKEN_PATH"] = str(token)


def _create_token(path: Path) -> None:
    """Create a token that only this user can read, unless there is one."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=path.parent) as draft:
        draft.write(secrets.token_hex(32))
        draft.flush()
        with contextlib.suppress(FileExistsError):
            os.link(draft.name, path)
    path.chmod(0o600)


def _reachable(address: str) -> str:
    host, _, port = address.rpartition(":")
    return f"{_LOOPBACK}:{port}" if host in ("127.0.0.1", "localhost") else address


def _local_options(folder: str) -> dict[str, Any]:
    from ray_sched.cluster.names import NAMESPACE

    return {
        "address": "local",  # whatever RAY_ADDRESS says
        "namespace": NAMESPACE,
        "include_dashboard": False,
        "configure_logging": False,
        "logging_level": logging.ERROR,
        "object_store_memory": _OBJECT_STORE_BYTES,
        # Ray lets everybody read this folder, but not the one above it.
        "_temp_dir": os.path.join(folder, "r"),
    }


def connect(address: str, timeout_s: float = RAY_TIMEOUT_S) -> None:
    """Connect this process to the Ray cluster at `HOST:PORT`, or `auto`. Raises NotRunningError.

    RAY_AUTH_MODE must be the same as on the cluster's nodes. For a cluster that `ray-sched up` started for
    this user, this function sets it; so the commands import Ray only afterwards.
    """
    address = _reachable(address)
    running_groups.check_connection(address, timeout_s)
    if address.startswith(_LOOPBACK) and any(
        entry.folder and entry.ray_address == address for entry in running_groups.find_all()
    ):
        use_token()
        ray_environment.set_variables(ray_environment.TOKEN)
    import ray
    from ray.exceptions import RayError

    from ray_sched.cluster.names import NAMESPACE

    try:
        ray.init(
            address=address,
            namespace=NAMESPACE,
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
