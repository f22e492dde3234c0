"""What runs the actors of a group: a Ray cluster, or the threads of `cluster/local_mode.py`."""

from __future__ import annotations

import importlib
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, Final

import ray

from ray_sched.ray_access import ray_internals


class ActorRuntime:
    """Runs actors in the connected Ray cluster. A *reply* is what `handle.method.remote()` returns."""

    has_processes = True
    """Whether each actor has its own process on a Ray node. Restarts, reservations and releases need that."""

    def start(self, cls: str, name: str, options: Mapping[str, Any], args: tuple[Any, ...]) -> Any:
        """Start an actor of the class `module:Class`. Raises ValueError if the name is taken."""
        return ray_class(load_class(cls)).options(name=name, **options).remote(*args)

    def actor_names(self, namespace: str) -> list[str]:
        if not is_in_cluster():
            return []
        listed = ray.util.list_named_actors(all_namespaces=True)
        return [actor["name"] for actor in listed if actor["namespace"] == namespace]

    def find(self, name: str, namespace: str) -> Any:
        """Return a handle that any thread may use; None if there is no such actor."""
        return self.ray_handle(name, namespace) if is_in_cluster() else None

    def ray_handle(self, name: str, namespace: str) -> Any:
        """Return a handle whose replies `ray.get` accepts; None if there is no such actor."""
        try:
            return ray.get_actor(name, namespace=namespace)
        except ValueError:
            return None

    def get(self, reply: Any, timeout_s: float) -> Any:
        """Return the result of a call. Raises as `ray.get`."""
        return ray.get(reply, timeout=timeout_s)

    def wait(self, replies: Sequence[Any], timeout_s: float, *, for_all: bool = False) -> list[Any]:
        """Wait for one of the calls, or for all. Return the replies of those that have ended."""
        return list(ray.wait([*replies], num_returns=len(replies) if for_all else 1, timeout=timeout_s)[0])

    def kill(self, name: str, handle: Any) -> None:
        ray.kill(handle, no_restart=True)


CLUSTER: Final = ActorRuntime()
LOCAL_MODE: Final = getattr(ray, "LOCAL_MODE", None)
"""Ray's number for its own local mode; None after Ray 2.53."""
local: Final[dict[str, ActorRuntime]] = {}
"""The runtimes of the groups in this process, by group."""


def of(group: str) -> ActorRuntime:
    return local.get(group, CLUSTER)


def is_in_cluster() -> bool:
    """Return whether this process is connected to a Ray cluster. If not, Ray's functions would start one."""
    return bool(ray.is_initialized()) and not (
        LOCAL_MODE is not None and ray_internals.is_in_mode(LOCAL_MODE)
    )


def load_class(cls: str) -> Any:
    module, _, attribute = cls.partition(":")
    return getattr(importlib.import_module(module), attribute)


@cache
def ray_class(cls: Any) -> Any:
    """Return Ray's actor class for one of ray_sched's classes."""
    groups = dict(getattr(cls, "CONCURRENCY_GROUPS", {}))
    default = groups.pop(ray_internals.DEFAULT_GROUP, None)
    return ray.remote(max_concurrency=default, concurrency_groups=groups or None)(cls)
