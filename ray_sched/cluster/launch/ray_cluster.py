"""Starts a Ray cluster for a group, or Ray's local mode."""

from __future__ import annotations

import contextlib
import logging
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from ray_sched.config.cores import usable_cores
from ray_sched.errors import ConfigError, NotRunningError
from ray_sched.ray_access import named_actors, ray_environment, ray_internals
from ray_sched.ray_access.ray_connection import (
    log_handlers_kept,
    reachable,
    token_variables,
    use_token,
    write_once,
)

_OBJECT_STORE_BYTES: Final = 256 * 2**20
"""Small, because only calls through the Scheduler's actor handle use Ray's object store."""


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
    return reachable(context.address_info["gcs_address"])


@contextlib.contextmanager
def local_mode() -> Iterator[None]:
    """Run Ray in its local mode within the block."""
    with (
        tempfile.TemporaryDirectory(prefix="ray_sched-", dir="/tmp", ignore_cleanup_errors=True) as folder,
        ray_environment.variables({**ray_environment.OWN_CLUSTER, **token_variables(), **_files_in(folder)}),
    ):
        import ray

        with log_handlers_kept(), warnings.catch_warnings():
            # Ray warns that later versions have no local mode.
            warnings.simplefilter("ignore", FutureWarning)
            ray.init(local_mode=True, **_local_options())
        try:
            yield
        finally:
            ray.shutdown()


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


def _files_in(folder: str) -> dict[str, str]:
    # Ray makes a subfolder that everybody may read, but leaves this folder private.
    return {"RAY_TMPDIR": folder}


def _local_options() -> dict[str, Any]:
    return {
        "address": "local",  # whatever RAY_ADDRESS says
        "namespace": named_actors.NAMESPACE,
        "include_dashboard": False,
        "configure_logging": False,
        "logging_level": logging.ERROR,
        "object_store_memory": _OBJECT_STORE_BYTES,
        # Ray ignores the CPU affinity, and starts a worker for each CPU:
        # https://github.com/ray-project/ray/issues/34846
        "num_cpus": usable_cores(),
    }
