"""All uses of Ray's private parts. Ray has no public way to do any of this.

Rules of this file:
1. Each function has a fallback for a version of Ray in which its part has changed.
2. No change to Ray outlives the block that needs it.
3. Ray is imported only when it is needed: it reads environment variables at that moment.
"""

from __future__ import annotations

import contextlib
import json
import logging
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

log = logging.getLogger(__name__)

DEFAULT_GROUP: Final = ""
"""Our name for the default concurrency group."""

_CONSTANTS: Final = {
    "ENABLE_RAY_CLUSTER": "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER",
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "RAY_ENABLE_UV_RUN_RUNTIME_ENV",
}
"""Constants of Ray, and the variables from which it takes them. All are true by default on Linux."""


@contextlib.contextmanager
def _guarded(purpose: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # another version of Ray may raise anything
        log.debug("Ray failed to %s: %r", purpose, error)


def reread_variables() -> None:
    """Let Ray read its environment variables again, if it is imported already.

    A connection keeps its RAY_AUTH_MODE. Fallback: Ray keeps the values from its import.
    """
    if "ray" not in sys.modules:
        return
    with _guarded("read RAY_AUTH_MODE again"):
        import ray
        from ray._raylet import Config  # type: ignore[attr-defined]

        if not ray.is_initialized():
            Config.initialize("")
    with _guarded("read its variables again"):
        from ray._private import ray_constants

        for constant, variable in _CONSTANTS.items():
            setattr(ray_constants, constant, ray_constants.env_bool(variable, True))


def after_shutdown(undo: Callable[[], None]) -> None:
    """Call `undo` when `ray.shutdown` has ended the present connection. Fallback: it is never called."""
    with _guarded("report when its connection closes"):
        import ray

        weakref.finalize(ray.get_runtime_context().worker.node, undo).atexit = False


@contextlib.contextmanager
def without_api_server() -> Iterator[None]:
    """Keep `ray.init` from starting Ray's API server, so that a group on one machine contacts no other.

    `include_dashboard=False` still starts that process, for the usage statistics
    (https://github.com/ray-project/ray/pull/26042). It sends requests to the metadata services of the clouds,
    even if the statistics are turned off. Fallback: `ray.init` starts it.
    """
    with contextlib.ExitStack() as undo:
        with _guarded("skip its API server"):
            from ray._private.node import Node

            undo.callback(setattr, Node, "start_api_server", Node.start_api_server)
            Node.start_api_server = lambda *_, **__: None  # type: ignore[method-assign]
        yield


def logs_folder() -> Path | None:
    """Return the folder with the logs of this process's node. Fallback: None."""
    with _guarded("report its log folder"):
        import ray

        if ray.is_initialized():  # else `get_runtime_context` would start a cluster
            return Path(ray.get_runtime_context().worker.node.get_logs_dir_path())
    return None


def draining_nodes() -> set[str]:
    """Return the ids of the nodes that are about to be taken away. Fallback: none."""
    with _guarded("report its draining nodes"):
        from ray._private.state import state

        return {*state.get_draining_nodes()}
    return set()


def may_add_nodes(needs: Mapping[str, float]) -> bool:
    """Return whether Ray's autoscaler may add a node with these resources. Fallback: True.

    It is False if the autoscaler has said that it cannot, or if it only watches nodes that were started by
    hand.
    """
    with _guarded("report whether it autoscales"):
        import ray
        from ray._raylet import GcsClient  # type: ignore[attr-defined]
        from ray.core.generated.autoscaler_pb2 import GetClusterStatusReply
        from ray.experimental.internal_kv import _internal_kv_get

        if first_version := _internal_kv_get("__autoscaling_status"):
            report = json.loads(first_version).get("autoscaler_report", {})
            types = [*report.get("active_nodes", {}), *report.get("pending_launches", {})]
            return not types or any(not name.startswith("node_") for name in types)
        address = ray.get_runtime_context().gcs_address
        reply = GetClusterStatusReply.FromString(GcsClient(address).get_cluster_status(timeout_s=5))
        state = reply.autoscaling_state
        is_refused = any(
            dict(request.resources_bundle) == needs for request in state.infeasible_resource_requests
        )
        return not is_refused or bool(state.pending_instance_requests or state.pending_instances)
    return True


def export_zero(counter: Any, tags: Mapping[str, str]) -> None:
    """Export a series of a `Counter` before its first event: `inc` rejects 0. Fallback: it starts later."""
    with _guarded("export a counter at 0"):
        counter._record(0, tags)


def is_in_mode(mode: int) -> bool:
    """Return whether this process is connected in this mode, such as `ray.LOCAL_MODE`. Fallback: False."""
    with _guarded("report its mode"):
        import ray

        return bool(ray.is_initialized() and ray.get_runtime_context().worker.mode == mode)
    return False


def concurrency_group(method: Callable[..., Any]) -> str:
    """Return the concurrency group that `ray.method` has given to a method. Fallback: the default one."""
    return getattr(method, "__ray_concurrency_group__", DEFAULT_GROUP)
