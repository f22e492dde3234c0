"""An executor's part in the large values of its machine: it writes, fetches, serves and removes them.

A reader looks on this machine, else asks a machine or a program that has the value, else the store. It leaves
a file for the next reader. If there is no room for that, it has the value in its own memory.

The Ingress decides how long results stay: see `core/calls/blobs.py`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import random
import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.transfers import BlobServer, Fetcher
from ray_sched.config import Config
from ray_sched.core.calls.blobs import BLOBS, STORED_S
from ray_sched.core.catalog.registry import FUNCTIONS
from ray_sched.errors import FunctionNotFoundError, KvsError, RaySchedError, TimedOutError
from ray_sched.executor.process.memory_guard import usable_memory
from ray_sched.journal.runtime_folder import make_again, runtime_folder
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import parse_lattice
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.curve import Keys
from ray_sched.wire.ports import blob_port
from ray_sched.wire.sizes import MAX_VALUE_BYTES

logger = logging.getLogger(__name__)

MEMORY_SHARE: Final = 0.25
MAX_LISTED: Final = 1000
MAX_WRITTEN: Final = 1000


class MachineBlobs:
    """Thread-safe. `on_kept` gets the answers to `BlobOrders`. Raises ConfigError."""

    def __init__(
        self,
        config: Config,
        ip: str,
        tid: int,
        keys: Keys | None,
        kvs: KvsClient,
        on_kept: Callable[[pb.KeptBlob], None],
    ) -> None:
        self.cache = MachineCache(ip, config.executor.cache_bytes)
        self._fetcher = Fetcher(keys)
        self._ip = ip
        self._kvs = kvs
        self._on_kept = on_kept
        self._config = config.executor
        self._disk = runtime_folder(self._config.result_dir or self._config.runtime_dir)
        self._opened: ResultFolder | None = None
        self.keeps_copies = config.kvs.host == "embedded"
        """Whether the results of long calls go to the store. An Anna would keep them for ever."""
        self._keeping: dict[str, pb.BlobWrite | None] = {}
        """The blobs that have to go to the store; those with None go as they are."""
        self._written = deque[str](maxlen=MAX_WRITTEN)
        """The blobs of the latest writes. A repeated order must not undo what others have written since."""
        self._lock = threading.Lock()
        self._idle = threading.Condition(self._lock)
        self._server: BlobServer | None = None
        try:
            self._folder()
            self._server = BlobServer(
                ip, keys, lambda name: self._folder().content_of(name), port=blob_port(tid)
            )
        except OSError as error:
            logger.warning("Large results travel through the store: %s", error)
        self.origin = "" if self._server is None else self._server.origin

    # --- writing ---

    def add(self, name: str, parts: Sequence[memoryview]) -> cb.BlobRef:
        """Write a result to this machine's folders. Raises OSError."""
        if not self.origin:
            raise OSError("this executor has started without a folder for large results")
        size = shared_files.size_of(parts)
        self._folder().add(name, size, lambda file: shared_files.write_parts(file, parts))
        return cb.BlobRef(name=name, size=size, machines=[self._ip], origins=[self.origin])

    def add_to_store(self, name: str, parts: Sequence[memoryview]) -> cb.BlobRef:
        """Write a result for which the folders have no room. Raises RaySchedError."""
        size = shared_files.size_of(parts)
        if size > MAX_VALUE_BYTES:
            raise KvsError(f"the store takes up to {MAX_VALUE_BYTES} bytes")
        self._kvs.put_expiring(BLOBS + name, shared_files.joined(parts), STORED_S)
        return cb.BlobRef(name=name, size=size, key=BLOBS + name)

    # --- reading ---

    def open(self, ref: cb.BlobRef) -> shared_files.Content:
        """Return a result from this machine, else from another one, else from the store. Raises OSError."""
        if not self.origin:  # there is no folder
            return self._read(ref)
        folder = self._folder()
        with contextlib.suppress(FileNotFoundError):
            return folder.content_of(ref.name)
        with folder.fetching(ref.name):
            with contextlib.suppress(FileNotFoundError):
                return folder.content_of(ref.name)
            for origin in [each for each in ref.origins if each != self.origin]:
                with contextlib.suppress(OSError):
                    folder.add(ref.name, ref.size, partial(self._copy, origin, ref.name))
                    return folder.content_of(ref.name)
            content = self._read(cb.BlobRef(key=ref.key))
            with contextlib.suppress(OSError):  # other calls may need it, too
                folder.add(ref.name, ref.size, lambda file: shared_files.write_parts(file, content.parts))
            return content

    def open_argument(self, origin: str, name: str) -> shared_files.Content:
        """Return an argument from its program's file, else from the cache, else from the program at `origin`.

        Raises OSError, ValueError.
        """
        with contextlib.suppress(FileNotFoundError):
            return shared_files.content_of(name)
        ask = partial(self._fetcher.ask, origin)
        sample, *unused = ask("sample", name).split()
        copy = partial(self._copy, origin, name)
        try:
            return self.cache.constant(sample, copy, partial(ask, "whole", name), unused)
        except (ConnectionError, TimeoutError):
            raise
        except OSError:  # the cache has no room
            return self._fetcher.read(origin, name)

    def open_variable(self, key: str) -> bytes | memoryview:
        """Return a large variable of functions from the cache, else from the store.

        Raises FunctionNotFoundError.
        """

        def read() -> bytes:
            content = self._kvs.get_bytes(key)
            if content is None:
                raise FunctionNotFoundError("a large variable of the function has expired")
            return content

        def write(file: int) -> None:
            shared_files.write_parts(file, [memoryview(read())])

        try:
            return self.cache.constant(key.removeprefix(FUNCTIONS), write).parts[0]
        except OSError:
            return read()

    def _copy(self, origin: str, name: str, file: int) -> None:
        """Fetch a blob into an open file. Raises OSError."""

        def write(chunk: memoryview, at: int, size: int) -> None:
            while chunk:
                written = os.pwrite(file, chunk, at)
                chunk, at = chunk[written:], at + written

        self._fetcher.get(origin, name, write)

    def _read(self, ref: cb.BlobRef) -> shared_files.Content:
        for origin in ref.origins:
            with contextlib.suppress(OSError):
                return self._fetcher.read(origin, ref.name)
        if not ref.key or (stored := self._kvs.get_bytes(ref.key)) is None:
            raise FileNotFoundError(ref.name)
        return shared_files.Content(bytearray(stored))

    # --- for the Ingress ---

    def listed(self) -> list[str]:
        """Return the names of this machine's results, or of some."""
        names = [] if self._opened is None else self._opened.names()
        return names if len(names) <= MAX_LISTED else random.sample(names, MAX_LISTED)

    def carry_out(self, orders: pb.BlobOrders) -> None:
        for name in orders.remove if self._opened is not None else ():
            self._folder().remove(name)
        with self._lock:
            is_idle = not self._keeping
            self._keeping.update(dict.fromkeys(orders.keep))
            self._keeping.update({write.blob.name: write for write in orders.writes})
            if is_idle and self._keeping:
                threading.Thread(target=self._keep_all, name="keep-blobs", daemon=True).start()

    def wait_until_kept(self) -> None:
        with self._idle:
            self._idle.wait_for(lambda: not self._keeping)

    def _keep_all(self) -> None:
        name = next(iter(self._keeping))
        while name:
            write = self._keeping[name]
            if (kept := self._keep(name) if write is None else self._write(write)) is not None:
                self._on_kept(kept)
            with self._idle:
                del self._keeping[name]
                name = next(iter(self._keeping), "")
                self._idle.notify_all()

    def _keep(self, name: str) -> pb.KeptBlob:
        try:
            content = self._folder().content_of(name).whole
            if len(content) > MAX_VALUE_BYTES:
                return pb.KeptBlob(name=name, error=f"it has more than {MAX_VALUE_BYTES} bytes")
            self._kvs.put_expiring(BLOBS + name, bytes(content), STORED_S)
        except (RaySchedError, MemoryError) as error:
            return pb.KeptBlob(name=name, error=str(error) or type(error).__name__)
        except OSError:
            return pb.KeptBlob(name=name, is_missing=True)
        return pb.KeptBlob(name=name)

    def _write(self, write: pb.BlobWrite) -> pb.KeptBlob | None:
        """Returns None if the store has not answered. Then the Ingress repeats its order."""
        name = write.blob.name
        if name in self._written:
            return pb.KeptBlob(name=name)
        try:
            content = bytes(self.open(write.blob).parts[0])
            if write.lattice_type:
                lattice = parse_lattice(write.lattice_type, content)
            else:
                lattice = self._kvs.last_write(write.key, content)
            self._kvs.put_future(write.key, lattice, write.ttl_s, replaces=True).result()
        except (RaySchedError, MemoryError) as error:
            if isinstance(error, TimedOutError) or type(error) is KvsError:
                return None
            return pb.KeptBlob(name=name, error=str(error) or type(error).__name__)
        except OSError:
            return pb.KeptBlob(name=name, is_missing=True)
        self._written.append(name)
        return pb.KeptBlob(name=name)

    def _folder(self) -> ResultFolder:
        """Create the folder again if it was removed, as systemd does when its user logs out. Raises
        OSError."""
        if self._opened is None or not self._opened.exists():
            config = self._config
            make_again(self._disk)
            self._opened = ResultFolder.create(
                self._ip,
                self._disk,
                config.result_memory_bytes or int(MEMORY_SHARE * usable_memory()),
                self.cache,
            )
        return self._opened

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._fetcher.close()
        self.cache.clear()
        if self._opened is not None:
            self._opened.close()
