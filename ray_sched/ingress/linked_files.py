"""The Ingress's hard links to large arguments, which let calls outlive a program on its machine.

`core/values/arguments.py` decides which links exist. Only the Ingress makes and reads them. It makes a link
before the journal has the call, and removes it after the journal has the call's end. So a killed Ingress
leaves too many links, never too few, and the next one removes those without a call.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ray_sched.blobs import shared_files
from ray_sched.blobs.own_files import IN_PARTS
from ray_sched.blobs.shared_memory import address_path
from ray_sched.config import Config
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.values.blob_names import STORED_S
from ray_sched.errors import RaySchedError
from ray_sched.ingress.forwarding import InLoop
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import cloudburst_pb2 as cb

log = logging.getLogger(__name__)


class LinkedFiles:
    """The folder of the links. Use it only in the loop's thread."""

    def __init__(self, config: Config, in_loop: InLoop) -> None:
        self._config = config
        self._in_loop = in_loop
        self._folder = address_path("arguments", config.address) if shared_files.folder() else ""
        self._thread = ThreadPoolExecutor(1, "linked-files")
        self._clean_at: float | None = None

    def names(self) -> list[str]:
        with contextlib.suppress(OSError):
            return os.listdir(self._folder)
        return []

    def add(self, names: Iterable[str]) -> None:
        """Link files of a program. A file that is gone is left for the call's executor to report."""
        for name in names:
            with contextlib.suppress(OSError):
                os.makedirs(self._folder, 0o700, exist_ok=True)
                shared_files.link(name, self._path(name))

    def remove(self, name: str, now: float) -> None:
        with contextlib.suppress(OSError):
            shared_files.make_spare(self._path(name))
            self._clean_at = now + shared_files.SPARE_S + 1

    def tick(self, now: float) -> None:
        """Free the spare files that `remove` has left. This machine may have no executor that does it."""
        if self._clean_at is not None and now >= self._clean_at:
            self._clean_at = None
            self._thread.submit(shared_files.remove_spare)

    def move(self, call: Call, then: Callable[[bytes | None, float], None]) -> None:
        """Copy a call's linked files in another thread.

        `then` runs in the loop. It gets arguments that need no files, or None after a failure, and the time.
        """
        moved = partial(self._without_files, call.id, call.arguments, is_dag=call.header.is_dag)

        def move() -> None:
            arguments = None
            try:
                arguments = moved()
            except FileNotFoundError:  # for example, the call has ended meanwhile
                pass
            except Exception as error:
                log.warning("the large arguments of the call %s cannot be moved: %s", call.id, error)
            self._in_loop(partial(then, arguments))

        self._thread.submit(move)

    def _without_files(self, id: str, arguments: bytes, *, is_dag: bool) -> bytes:
        """Put each file into the store, or else into the message. Raises OSError, RaySchedError."""
        given = cb.DagCall.FromString(arguments) if is_dag else cb.Arguments.FromString(arguments)
        by_function = given.function_args.values() if isinstance(given, cb.DagCall) else [given]
        values = [value for each in by_function for value in each.values if value.shared]
        contents = [shared_files.Content(self._path(value.shared)) for value in values]
        # The next Ingress chooses the same keys, and so takes over what a killed one has stored.
        keys = [f"{GIVEN}{id}-{value.shared}" for value in values]
        try:
            self._store(dict(zip(keys, contents, strict=True)))
        except RaySchedError:
            if sum(len(each.whole) for each in contents) >= self._config.scheduler.max_message_bytes:
                raise
            for value, content in zip(values, contents, strict=True):
                value.shared = value.blob.key = IN_PARTS
                value.parts.extend(cb.Part(content=bytes(part)) for part in content.parts)
        else:
            for value, key in zip(values, keys, strict=True):
                value.blob.key = key
        return given.SerializeToString()

    def _store(self, contents: dict[str, shared_files.Content]) -> None:
        """Write all contents to their store keys, or none. Raises RaySchedError."""
        with contextlib.closing(KvsClient.of_group(self._config)) as kvs, contextlib.ExitStack() as undo:
            for key, content in contents.items():
                kvs.put_expiring(key, shared_files.copy_of([content.whole]), STORED_S)
                undo.callback(kvs.remove, key)
            undo.pop_all()

    def close(self) -> None:
        """Remove all links, because the group stops."""
        self._thread.shutdown(wait=False, cancel_futures=True)
        shutil.rmtree(self._folder, ignore_errors=True)
        if self._clean_at is not None:
            shared_files.free_spare()

    def _path(self, name: str) -> str:
        if not self._folder or not name.replace("-", "").isalnum():  # the name comes from a client
            raise FileNotFoundError(name)
        return f"{self._folder}/{name}"
