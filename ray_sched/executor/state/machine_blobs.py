"""Writes, fetches, serves and removes the large values of an executor's machine.

A large result, a *blob*, goes to the machine's folder, and the Ingress decides how long it stays: see
`core/values/blobs.py`. Copies of other values go to the machine's cache.
"""

from __future__ import annotations

import contextlib
import logging
import random
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from ray_sched.blobs import shared_files
from ray_sched.blobs.copies import SPREAD_BYTES, Copy, Source
from ray_sched.blobs.machine_cache import MachineCache
from ray_sched.blobs.reader import Kind, NowhereError, Opened, Reader, Ref
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.transfers import BlobServer, Fetcher
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.values.blob_names import BLOBS, REVOKED, STORED_S
from ray_sched.errors import KvsError, RaySchedError, may_pass
from ray_sched.executor.base import ExecutorBase
from ray_sched.executor.process.memory_guard import usable_memory
from ray_sched.journal.runtime_folder import make_again, runtime_folder
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.lattices import parse_lattice
from ray_sched.kvs.objects import path_of
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.ports import blob_port
from ray_sched.wire.sizes import MAX_VALUE_BYTES

logger = logging.getLogger(__name__)

MEMORY_SHARE: Final = 0.25
MAX_LISTED: Final = 1000
MAX_WRITTEN: Final = 1000


class MachineBlobs:
    """The blobs of one machine. Thread-safe.

    `on_kept` gets the answers to `BlobOrders`. A program's process passes the `origin` of its actor, which
    serves the results after that process has exited. The constructor raises ConfigError.
    """

    def __init__(
        self, base: ExecutorBase, on_kept: Callable[[pb.KeptBlob], None], origin: str | None = None
    ) -> None:
        config, ip = base.config, base.ip
        self.log = base.load.cache
        self.cache = MachineCache(ip, config.executor.cache_bytes, self.log.evicted)
        self.fetcher = Fetcher(base.keys)
        self._reader = Reader(
            self.fetcher, self._folders, self._make_copy, offer=self.offer, locate=self._in_store
        )
        self._ip = ip
        self._kvs = base.kvs
        self._on_kept = on_kept
        self._config = config.executor
        self._disk = runtime_folder(self._config.result_dir or self._config.runtime_dir)
        self._opened: ResultFolder | None = None
        self.keeps_copies = config.kvs.host == "embedded"
        """Whether the results of long calls go to the store. An Anna would keep them for ever."""
        self._keeping: dict[str, list[pb.BlobWrite]] = {}
        """The blobs to send to the store, each with its writes. Without any, the blob is uploaded."""
        self._written = deque[tuple[str, str]](maxlen=MAX_WRITTEN)
        """The blobs of the latest writes. A repeated order must not undo what others have written since."""
        self._idle = threading.Condition(threading.Lock())
        self._server: BlobServer | None = None
        try:
            self._folder()
            self._server = BlobServer(
                ip,
                base.keys,
                lambda name: self._folder().content_of(name),
                port=blob_port(base.tid) if origin is None else 0,
                users=config.user_ids,
            )
        except OSError as error:
            logger.warning("Large results are sent through the store: %s", error)
        self._is_of_actor = origin is None
        self.origin = "" if self._server is None else self._server.origin if origin is None else origin

    # --- writing ---

    def add(self, name: str, parts: Sequence[memoryview]) -> cb.BlobRef:
        """Write a result to this machine's folders. Raises OSError."""
        if not self.origin:
            raise OSError("this executor has started without a folder for large results")
        size = shared_files.size_of(parts)
        self._folder().add(name, size, lambda file: shared_files.write_parts(file, parts))
        return cb.BlobRef(name=name, size=size, machines=[self._ip], origins=[self.origin])

    def add_to_store(self, name: str, parts: Sequence[memoryview]) -> cb.BlobRef:
        """Write a result for which the folders have no space. Raises RaySchedError."""
        size = shared_files.size_of(parts)
        if size > MAX_VALUE_BYTES:
            raise KvsError(f"the store accepts at most {MAX_VALUE_BYTES} bytes")
        self._kvs.put_expiring(BLOBS + name, shared_files.joined(parts), STORED_S)
        return cb.BlobRef(name=name, size=size, key=BLOBS + name)

    # --- reading ---

    def open(self, ref: Ref) -> shared_files.Content:
        """Return the content of a large value: see `Reader.open`."""
        return self._find_or_fetch(ref).content

    def open_input(self, ref: Ref) -> shared_files.Content:
        """Open a large input of a call, and record the cache hit or miss. Raises as `open` does."""
        began = time.monotonic()
        opened = self._find_or_fetch(ref)
        if opened.was_fetched:
            size = len(opened.content.whole)
            key = "" if ref.kind is Kind.RESULT else ref.name  # the Ingress knows where results have copies
            self.log.count_miss(size)
            self.log.fetched(key, time.monotonic() - began, is_cached=opened.is_cached, size=size)
        else:
            self.log.count_hit()
        return opened.content

    def _find_or_fetch(self, ref: Ref) -> Opened:
        others = [each for each in ref.origins if each != self.origin]
        return self._reader.find_or_fetch(ref._replace(origins=others), self._kvs.get_bytes)

    def _folders(self) -> list[ResultFolder]:
        return [self._folder()] if self.origin else []

    def _in_store(self, ref: Ref) -> Ref:
        """Return a reference to the embedded store's file of a value. Only a very large one gets a tree."""
        found = self._kvs.get_changed({ref.key: 0}, 1)[ref.key] if self.keeps_copies else None
        if not isinstance(found, LeftOut) or not found.file:
            return ref
        origins = [found.origin] if found.size >= SPREAD_BYTES else []
        return ref._replace(name=found.file, origins=origins, path=path_of(self._kvs, found))

    def offer(self, copy: Copy) -> Source | None:
        """Serve a copy to other machines, and return where they find it; None without a server."""
        return None if self._server is None else self._server.offer(copy)

    def _make_copy(self, ref: Ref, write: Callable[[int], None]) -> shared_files.Content | None:
        """Let one executor of this machine fetch a value, while the others wait."""
        if ref.kind is Kind.VARIABLE:
            return self.cache.constant(ref.name, write)
        if ref.kind is Kind.ARGUMENT and ref.key.startswith(SHARED_VALUES):  # it ends with the hash
            return self.cache.constant(ref.key.rpartition("/")[2], write)
        if ref.kind is Kind.ARGUMENT:
            return self._copy_argument(ref, write) if ref.origins else None
        for folder in self._folders():
            with folder.fetching(ref.name):
                with contextlib.suppress(FileNotFoundError):
                    return folder.content_of(ref.name)
                folder.add(ref.name, ref.size, write)
                return folder.content_of(ref.name)
        return None

    def _copy_argument(self, ref: Ref, write: Callable[[int], None]) -> shared_files.Content:
        """Copy a large argument, unless the program's hashes show that this machine has the same bytes."""

        def ask(verb: str) -> str:
            try:
                return self.fetcher.ask(ref.origins[0], verb, ref.name)
            except OSError as error:
                raise NowhereError(ref.name) from error

        sample, *unused = ask("sample").split()
        return self.cache.constant(sample, write, partial(ask, "whole"), unused)

    # --- for the Ingress ---

    def listed(self) -> list[str]:
        """Return the names of this machine's results; a random sample if there are over `MAX_LISTED`."""
        names = [] if self._opened is None else self._opened.names()
        return names if len(names) <= MAX_LISTED else random.sample(names, MAX_LISTED)

    def carry_out(self, orders: pb.BlobOrders) -> None:
        for name in orders.remove if self._opened is not None else ():
            self._folder().remove(name)
        with self._idle:
            is_idle = not self._keeping
            for name in (*orders.keep, *(write.blob.name for write in orders.writes)):
                self._keeping[name] = [write for write in orders.writes if write.blob.name == name]
            if is_idle and self._keeping:
                threading.Thread(target=self._keep_all, name="keep-blobs", daemon=True).start()

    def wait_until_kept(self) -> None:
        with self._idle:
            self._idle.wait_for(lambda: not self._keeping)

    def _keep_all(self) -> None:
        name = next(iter(self._keeping))
        while name:
            writes = self._keeping[name]
            if (kept := self._write(name, writes) if writes else self._keep(name)) is not None:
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

    def _write(self, name: str, writes: list[pb.BlobWrite]) -> pb.KeptBlob | None:
        """Carry out a blob's writes. Return None if the store has not answered: the Ingress repeats them."""
        try:
            for write in writes:
                if (name, write.key) not in self._written:
                    self._put(write)
                    self._written.append((name, write.key))
        except (RaySchedError, MemoryError) as error:
            if may_pass(error):
                return None
            return pb.KeptBlob(name=name, error=str(error) or type(error).__name__)
        except OSError:
            return pb.KeptBlob(name=name, is_missing=True)
        return pb.KeptBlob(name=name)

    def _put(self, write: pb.BlobWrite) -> None:
        content = bytes(self.open(Ref.of_result(write.blob)).parts[0])
        if write.lattice_type:
            lattice = parse_lattice(write.lattice_type, content)
        else:
            lattice = self._kvs.last_write(write.key, content)
        revoked = REVOKED + write.blob.name
        self._kvs.put_future(write.key, lattice, write.ttl_s, replaces=True, unless=revoked).result()

    def _folder(self) -> ResultFolder:
        """Return the folder for results. Raises OSError.

        The folder is created again if it was removed, as systemd does when its user logs out.
        """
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
        self.fetcher.close()
        if self._is_of_actor:
            self.cache.clear()
        if self._opened is not None:
            self._opened.close()
