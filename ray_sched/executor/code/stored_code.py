"""Reads functions, source archives and large variables from the store.

While the store is down, it falls back to the Scheduler's copies in memory (`scheduler/function_catalog.py`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Final

from ray_sched.blobs.reader import Kind, Ref
from ray_sched.blobs.shared_files import Content
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import RaySchedError, StoreDownError
from ray_sched.kvs.lattices import LWW, Lattice

ANSWER_S: Final = 2.0


class MissingCodeError(StoreDownError):
    """The store is down, and the Scheduler has no copy of the code with this `name`."""

    name = ""


class StoredCode:
    """Adds the fallback to two functions that read from the store. Its methods raise MissingCodeError."""

    def __init__(
        self, config: Config, read: Callable[[str], Lattice | None], open_value: Callable[[Ref], Content]
    ) -> None:
        self._read = read
        self._open = open_value
        self._scheduler = None
        if config.join:
            from ray_sched.cluster.actor_client import ActorClient  # nothing else in the executor needs Ray

            self._scheduler = ActorClient(config.group_name, names.SCHEDULER)

    def read(self, key: str) -> Lattice | None:
        try:
            return self._read(key)
        except StoreDownError as error:
            return LWW(0, self._held(key, error))

    def open(self, ref: Ref) -> Content:
        try:
            return self._open(ref)
        except StoreDownError as error:
            if ref.kind is not Kind.VARIABLE:
                raise
            return Content.of_parts([memoryview(self._held(ref.key, error))])

    def _held(self, key: str, cause: StoreDownError) -> bytes:
        if self._scheduler is None:
            raise cause
        name = key.removeprefix(FUNCTIONS)
        with contextlib.suppress(RaySchedError):
            body: bytes | None = self._scheduler.get("held_code", name, timeout_s=ANSWER_S)
            if body is not None:
                return body
        error = MissingCodeError(f"its code cannot be loaded, because {cause}")
        error.name = name
        raise error from None
