"""Ray clusters of one node, for tests that start a group."""

from __future__ import annotations

import gc
import tempfile
import warnings
from collections.abc import Iterator
from contextlib import contextmanager

from ray_sched.cluster.launch.ray_cluster import start_local_cluster
from ray_sched.errors import NotRunningError
from ray_sched.ray_access.ray_connection import disconnect


@contextmanager
def local_cluster() -> Iterator[str]:
    """Start a cluster, and connect this process to it. Yields its address."""
    # pytest's own folders have too long paths for Ray's Unix sockets.
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as folder:
        try:
            address = start_local_cluster(folder)
        except NotRunningError:  # Ray waits for 30 s, which may be too short on a busy machine
            address = start_local_cluster(f"{folder}/2")
        try:
            yield address
        finally:
            with warnings.catch_warnings():
                # On a busy machine, Ray does not wait for the end of all its processes.
                warnings.simplefilter("ignore", ResourceWarning)
                disconnect()
                gc.collect()
