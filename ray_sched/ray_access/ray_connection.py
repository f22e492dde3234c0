"""Connects this process to a Ray cluster, with this user's token if the cluster requires it."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from ray_sched.errors import NotRunningError
from ray_sched.ray_access import named_actors, ray_environment, ray_internals, running_groups

_LOOPBACK: Final = "LOCALHOST"
"""The host in the address of a Ray cluster that listens on 127.0.0.1 only. Ray replaces `127.0.0.1` and
`localhost` with the machine's outward address, but not this spelling.
See https://github.com/ray-project/ray/issues/26293."""


def connect(
    address: str,
    timeout_s: float = running_groups.RAY_TIMEOUT_S,
) -> None:
    """Connect this process to the Ray cluster at `HOST:PORT`, or `auto`. Raises NotRunningError.

    RAY_AUTH_MODE must be the same as on the cluster's nodes. If this user supervises a group of that cluster
    here, this function sets it until `ray.shutdown`; so the commands import Ray only afterwards.
    """
    address = reachable(address)
    running_groups.check_connection(address, timeout_s)
    with contextlib.ExitStack() as token:
        if _needs_token(address):
            token.enter_context(ray_environment.variables(ray_environment.TOKEN | token_variables()))
        if address.startswith(_LOOPBACK):
            token.enter_context(ray_environment.variables(ray_environment.SYSTEM_RESOLVER))
        uv = {name: os.environ.get(name, value) for name, value in ray_environment.WITHOUT_UV.items()}
        with ray_environment.variables(uv):
            _join(address)
        ray_internals.after_shutdown(token.pop_all().close)


@contextlib.contextmanager
def connected(address: str) -> Iterator[None]:
    """Connect a command to a Ray cluster within the block. Raises NotRunningError."""
    connect(address)
    try:
        yield
    finally:
        disconnect()


def disconnect() -> None:
    """Leave the cluster. One that this process started ends."""
    import ray

    ray.shutdown()


def _join(address: str) -> None:
    import ray
    from ray.exceptions import RayError

    try:
        with log_handlers_kept():
            ray.init(
                address=address,
                namespace=named_actors.NAMESPACE,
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


def reachable(address: str) -> str:
    """Return an address in which Ray does not replace the loopback host."""
    host, _, port = address.rpartition(":")
    return f"{_LOOPBACK}:{port}" if host in ("127.0.0.1", "localhost") else address


@contextlib.contextmanager
def log_handlers_kept() -> Iterator[None]:
    """Restore the handlers of Ray's logger, which `ray.init(configure_logging=False)` removes."""
    logger = logging.getLogger("ray")
    handlers = logger.handlers[:]
    try:
        yield
    finally:
        logger.handlers[:] = handlers


def _needs_token(address: str) -> bool:
    if "RAY_AUTH_MODE" in os.environ and not address.startswith(_LOOPBACK):
        return False
    supervised = [entry for entry in running_groups.find_all() if entry.pid and entry.ray_address == address]
    return any(entry.folder or entry.needs_token for entry in supervised)


def use_token() -> None:
    """Let Ray find this user's token, in this process and in those that it starts."""
    os.environ.update(token_variables())


def token_variables() -> dict[str, str]:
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


def write_once(path: Path, text: str) -> None:
    """Create a file that only this user can read, unless it exists."""
    if not path.exists():  # an existing file needs no space on the disk
        with tempfile.NamedTemporaryFile("w", dir=path.parent) as draft:
            draft.write(text)
            draft.flush()
            os.fsync(draft.fileno())
            with contextlib.suppress(FileExistsError):
                os.link(draft.name, path)
    path.chmod(0o600)
