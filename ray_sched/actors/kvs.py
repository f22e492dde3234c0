"""The Kvs actor, which serves the embedded key-value store in Anna's protocol."""

from __future__ import annotations

import logging
import os
from collections.abc import Iterator
from typing import Any

from ray_sched.cluster import actor_process
from ray_sched.config import Config
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.journal.runtime_folder import SCRATCH_FILE, runtime_file
from ray_sched.kvs.lattices import LWW, SingleCausal
from ray_sched.kvs.server import KvsServer
from ray_sched.kvs.sqlite_connections import remove_store
from ray_sched.kvs.store import Store
from ray_sched.kvs.store_file import reserve_space_to_open
from ray_sched.kvs.value_files import ValueFiles
from ray_sched.kvs.value_parts import LargeLWW
from ray_sched.serialization.bytecode_versions import other_python_in, warning_of_store
from ray_sched.wire.curve import Keys

log = logging.getLogger(__name__)


def _native_functions(store: Store) -> Iterator[bytes]:
    """Yield the stored functions that ray_sched has pickled. Large values stay on the disk."""
    for key in store.keys():  # noqa: SIM118
        stored = store.get(key) if key.startswith(FUNCTIONS) else None
        if isinstance(stored, (LWW, SingleCausal)) and not isinstance(stored, LargeLWW):
            bodies = [stored.value] if isinstance(stored, LWW) else stored.values
            yield from (body for body in bodies if b"ray_sched" in body)


class KvsActor:
    """Keeps the store in the file `kvs.path`, or in a temporary one that survives a restart of the actor."""

    def __init__(self, config: Config) -> None:
        actor_process.prepare_hot_process(config, "kvs")
        self._config = config
        self._was_restarted = actor_process.was_restarted()
        self._temporary = None if config.kvs.path else runtime_file(config, SCRATCH_FILE)
        self._files = ValueFiles(config.address, are_only_copies=not config.kvs.path)
        keys = Keys.of_group(config.security.curve)
        self._server = KvsServer(config.address, self._open, keys, config.user_ids)
        self._server.start()

    def _open(self) -> Store:
        max_bytes = self._config.kvs.max_bytes
        if self._temporary is None:
            self._files.clear()
            self._store = Store(self._config.kvs.path, max_bytes=max_bytes, files=self._files)
        else:
            if not self._was_restarted:
                remove_store(self._temporary)
                self._files.clear()
            self._store = Store(str(self._temporary), scratch=True, max_bytes=max_bytes, files=self._files)
        self._other_python = other_python_in(_native_functions(self._store))
        if self._other_python:
            log.warning(warning_of_store(self._other_python))
        return self._store

    def ready(self) -> dict[str, Any]:
        """Return facts about the store. Their `path` is empty if the store ends with the group."""
        return {
            "role": "kvs",
            "address": self._config.host,
            "keys": len(self._store),
            "path": "" if self._temporary else self._store.path,
            **({"other_python": self._other_python} if self._other_python else {}),
        }

    def status(self) -> dict[str, Any]:
        return {"pid": os.getpid(), **self.ready(), **self._server.stats()}

    def stop(self) -> None:
        """Stop the server, and close the store. This may be called again."""
        self._server.stop()
        self._store.close()
        self._files.clear()
        if self._temporary is not None:
            remove_store(self._temporary)
        else:
            reserve_space_to_open(self._store.path)
