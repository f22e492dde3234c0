"""The large results of a client's futures. They stay where they were made until the program reads them.

A result is read from its file on this machine, else from the machine that has it, else from the store. The
scheduler keeps it until the future is garbage-collected. After `close`, it keeps the unread ones for as long
as the program runs, and reading one opens a connection of its own.

A joined member that stops copies these results to the store. The client then reads and removes them there.
"""

from __future__ import annotations

import contextlib
import os
import threading
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from ray_sched.basics.locks import new_lock
from ray_sched.basics.sleeping import sleep
from ray_sched.blobs.reader import NowhereError, Reader, Ref, Store, at_result_key, no_store
from ray_sched.blobs.result_folder import ResultFolder
from ray_sched.blobs.shared_files import Content
from ray_sched.blobs.transfers import Fetcher
from ray_sched.client.calls.channel import Channel
from ray_sched.client.future import LargeResult
from ray_sched.client.peers.contact import Contact
from ray_sched.client.transport.connection import READ_ATTEMPTS, Connection
from ray_sched.client.transport.presence import at_exit
from ray_sched.client.transport.replies import body_in
from ray_sched.client.unused import when_unused
from ray_sched.core.backoff import Backoff
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.values.blob_names import BLOBS, overwritten
from ray_sched.errors import KvsError, NotRunningError, RaySchedError, TimedOutError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.exchange import LeftOut
from ray_sched.kvs.objects import open_left_out
from ray_sched.runtime import nesting
from ray_sched.serialization.values import failure, value_in
from ray_sched.wire import answer_forms, ports
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse
from ray_sched.wire.message_types import LOCATE, RELEASE

REQUEST_S: Final = 60.0
"""The request timeout. It is long enough for a restart of the scheduler."""
LAST_REQUEST_S: Final = 1.0
BACKOFF: Final = Backoff(0.005, 0.25, factor=1.5)
"""The backoffs between requests for a result that is being copied or made again."""
UNREACHABLE_S: Final = 600.0
"""A server that could not be reached is not tried again for this time."""
CHECK_S: Final = 30.0
"""Period in which a client with large results finds out whether the scheduler has restarted."""
NOT_RETAINED: Final = "its result is no longer available from its machine"


class LargeResults:
    """Reads and releases the large results of one client. Thread-safe."""

    def __init__(self, contact: Contact, channel: Channel) -> None:
        self._is_joined = bool(contact.joined)
        self._keys: dict[str, str] = {}
        """For the results of a joined member, by id: the store keys that they get when it stops."""
        self._removes_keys = False
        self._may_reconnect = True
        self._contact = contact
        self._may_connect = bool(contact.open_ip)
        """Whether executors admit this client."""
        self.held = weakref.WeakValueDictionary[str, LargeResult]()
        self._connection = contact.connection
        self._kvs = contact.kvs
        self._caller = channel.caller
        self._confirm = channel.answers.confirm
        self._pid = os.getpid()
        self._lock = new_lock()
        self._fetcher = Fetcher(None)
        self._folders: dict[str, ResultFolder] = {}
        """The result folders of this machine. They outlive the group while this process locks them."""
        self._reader = Reader(self._fetcher, lambda: [*self._folders.values()], avoid_s=UNREACHABLE_S)
        self._released: list[str] = []
        self._unread: set[str] | None = None
        """After `close`: the results that the scheduler still keeps."""
        self._has_timer = False
        self._callbacks: ThreadPoolExecutor | None = None

    def add(self, id: str, ref: cb.BlobRef) -> LargeResult:
        """Return the handle of a call's large result, which also holds the large items of a stream."""
        if (result := self.held.get(id)) is not None:
            return result
        result = self.held[id] = LargeResult(partial(self._read, id, ref), partial(self._mark_read, id))
        if self._is_joined:
            self._keys[id] = BLOBS + ref.name
        when_unused(result, partial(self.release, id))
        with self._lock:
            for ip in ref.machines:
                if ip not in self._folders and (folder := ResultFolder.of(ip)) is not None:
                    self._folders[ip] = folder
                    at_exit(folder.close)
                    if nesting.home is not None:  # its executor has the lock, and Ray skips `at_exit`
                        folder.close()
            if not self._has_timer:
                self._has_timer = True
                self._connection.call_later(CHECK_S, self._check)
        return result

    def run_callbacks(self, end: Callable[[], None]) -> None:
        """End a future with callbacks in another thread: they may read its result, which takes long."""
        self._callbacks = self._callbacks or ThreadPoolExecutor(1, "callbacks")
        try:
            self._callbacks.submit(end)
        except RuntimeError:  # the program ends
            end()

    def _check(self) -> None:
        with self._lock:
            self._has_timer = bool(self.held)
        if self._has_timer:
            self._confirm()
            self._connection.call_later(CHECK_S, self._check)

    # --- reading ---

    def take_value(self, id: str, result: LargeResult) -> bytes:
        """Return the serialized `Value` of an HTTP call, and let the scheduler remove it.

        This never unpickles: for a pickle it returns an empty `Value`. Raises RaySchedError.
        """
        try:
            found = result.read()
        finally:  # an idle server would not collect the future
            self.held.pop(id, None)
            self.release(id)
        return found if isinstance(found, bytes) else value_in(found) or b""

    def open_stored(self, key: str, value: LeftOut) -> Content | None:
        """Return a large stored value; None if it has changed meanwhile. Raises as `KvsClient.get` does."""
        try:
            return open_left_out(self._kvs, key, value, self._reader, may_connect=self._may_connect).content
        except NowhereError:
            return None

    def open_item(self, file: cb.BlobRef) -> Content | None:
        """Return a large item of a stream; None if it is lost. Raises RaySchedError."""
        found = self._read(file.name, file)
        return None if isinstance(found, bytes) else found

    def _read(self, id: str, ref: cb.BlobRef) -> Content | bytes:
        """Return the result, or an error value. Raises RaySchedError."""
        if os.getpid() != self._pid:
            if (content := self._open(ref, may_connect=False)) is None:
                raise NotRunningError(
                    "the call was made before a fork: only the parent process gets its result"
                )
            return content
        if (content := self._open(ref, self._may_connect)) is not None:
            return content
        if not self._is_joined:
            return self._located(id, ref)
        try:
            return self._from_store(ref) or self._located(id, ref)
        except (NotRunningError, TimedOutError):  # the member may have stopped meanwhile
            if (content := self._from_store(ref)) is None:
                raise
            return content

    def _from_store(self, ref: cb.BlobRef) -> Content | None:
        stored = cb.BlobRef(name=ref.name, size=ref.size, key=BLOBS + ref.name)
        with contextlib.suppress(RaySchedError):
            if self._unread is None:
                return self._open(stored, False, self._kvs.get_bytes)
            with self._connected(REQUEST_S) as (_, kvs):  # the client is closed
                return self._open(stored, False, kvs.get_bytes)
        return None

    def _open(self, ref: cb.BlobRef, may_connect: bool, store: Store = no_store) -> Content | None:
        """Return the content of a result; None if it cannot be reached.

        Only one machine is asked: if a program cannot connect to that one, it usually reaches none.
        """
        places = Ref.of_result(ref)._replace(origins=ref.origins[:1] if may_connect else ())
        try:
            return self._reader.open(places, store)
        except NowhereError:
            return None

    def _located(self, id: str, ref: cb.BlobRef) -> Content | bytes:
        """Read a result at its result key. Else ask the scheduler where it is, until it can be read there."""
        backoff_s, unreachable = BACKOFF.first_s, "" if self._may_connect else ref.name
        result_key = ref.result_key
        with self._connected(REQUEST_S) as (connection, kvs):
            if (value := at_result_key(Ref.of_result(ref), kvs.get_bytes)) is not None:
                return value
            while True:
                parts = [pb.Locate(id=id, unreachable=unreachable).SerializeToString(), LOCATE]
                what = f"read the result of call {id}"
                reply = connection.request(
                    ports.FUNCTION_CALL, parts, what, REQUEST_S, attempts=READ_ATTEMPTS
                )
                if not body_in(reply, what):
                    sleep(backoff_s)
                    backoff_s = BACKOFF.next_s(backoff_s)
                    continue
                if not answer_forms.is_blob(reply[0]):
                    return stored_or(reply[0], id, result_key, kvs)
                ref = answer_forms.blob_in(reply[0])
                if (content := self._open(ref, self._may_connect, kvs.get_bytes)) is not None:
                    return content
                unreachable = ref.key or ref.name

    @contextlib.contextmanager
    def _connected(self, timeout_s: float) -> Iterator[tuple[Connection, KvsClient]]:
        if not self._connection.is_closed:
            yield self._connection, self._kvs
        elif not self._may_reconnect:
            raise NotRunningError("this large result was not read before its group was stopped")
        else:
            with self._contact.reopened(min(timeout_s, 5 * LAST_REQUEST_S)) as connected:
                yield connected

    # --- releasing ---

    def expect_in_store(self) -> None:
        """Note that the scheduler has stopped, so this client has to remove the results from the store."""
        self._removes_keys = True
        if self._keys:
            at_exit(partial(_remove_all, self._kvs, self._keys))

    def release(self, id: str) -> None:
        """Let the scheduler remove a result, unless a future has it."""
        if id in self.held:
            return
        if (key := self._keys.pop(id, "")) and self._removes_keys:
            with contextlib.suppress(RaySchedError):
                self._kvs.remove_future(key)
        with self._lock:
            self._released.append(id)
            if len(self._released) == 1:
                self._connection.call_later(0.0, self._send_released)
        self._mark_read(id)

    def _send_released(self) -> None:
        with self._lock:
            ids, self._released = self._released, []

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            for id in ids if isinstance(reply, TimedOutError) else ():
                self.release(id)

        self._confirm()  # until then, their answers hold them
        with contextlib.suppress(RaySchedError):
            parts = [pb.Release(caller=self._caller, ids=ids).SerializeToString(), RELEASE]
            self._connection.send_request(ports.FUNCTION_CALL, parts, "release results", REQUEST_S, on_reply)

    def close(self, ends_group: bool) -> None:
        """Let the scheduler keep only the unread results. Call this before the connection closes."""
        if ends_group:
            self._may_reconnect = False
        if self._unread is not None:
            return
        held = [*self.held.items()]  # keeps them alive, so that none is released before `_unread` is set
        unread = {id for id, result in held if not result.is_read}
        self._unread = {*unread}
        if self._callbacks is not None:
            self._callbacks.shutdown(wait=False)
        if self._removes_keys:  # there is no scheduler to keep them
            self._unread.clear()
            _remove_all(self._kvs, {id: key for id, key in self._keys.copy().items() if id not in unread})
        elif self._unread:
            self._keep_only(unread, 5 * LAST_REQUEST_S)
            at_exit(self._let_go)
        else:
            self._free()

    def _mark_read(self, id: str) -> None:
        if self._unread is not None and id in self._unread and os.getpid() == self._pid:
            self._unread.discard(id)
            if not self._unread:
                self._release_all()
                self._free()

    def _release_all(self) -> None:
        """Release all results after `close`.

        The timeout is short, because the group may have stopped. In case it is only busy, a thread retries.
        """
        if not self._keep_only(set(), LAST_REQUEST_S) and self._may_reconnect:
            again = partial(self._keep_only, set(), REQUEST_S)
            with contextlib.suppress(RuntimeError):  # the program ends
                threading.Thread(target=again, name="release", daemon=True).start()

    def _let_go(self) -> None:
        if self._unread:
            self._unread.clear()
            self._keep_only(set(), LAST_REQUEST_S)

    def _keep_only(self, ids: set[str], timeout_s: float) -> bool:
        """Release all other results. Return whether the scheduler has replied."""
        parts = [pb.Release(caller=self._caller, ids=ids, all_others=True).SerializeToString(), RELEASE]
        # A program that ends cannot start threads. Then the results expire.
        with contextlib.suppress(RaySchedError, RuntimeError), self._connected(timeout_s) as (connection, _):
            connection.request(ports.FUNCTION_CALL, parts, "release results", timeout_s)
            return True
        return False

    def _free(self) -> None:
        self._fetcher.close()
        while self._folders:
            self._folders.popitem()[1].close()


def _remove_all(kvs: KvsClient, keys: dict[str, str]) -> None:
    with contextlib.suppress(RaySchedError):  # then they expire
        while keys:
            kvs.remove(keys.popitem()[1])


def stored_or(reply: bytes, id: str, result_key: str, kvs: KvsClient) -> bytes:
    """Return the serialized result in a reply, or read it from the store.

    The store is read if the reply names a store key, or says that the result is lost: it keeps a job's result
    for longer than the scheduler knows the job. With a `result_key`, the client has already missed it there.

    Raises RaySchedError.
    """
    key = answer_forms.stored_key(reply)
    if not key and parse(cb.Value, reply).error.cause != cb.RemoteError.RESULT_LOST:
        return reply
    if result_key:
        return failure(f"{NOT_RETAINED}; {overwritten(result_key)}", cause=cb.RemoteError.RESULT_LOST)
    stored = kvs.get_bytes(key or ONCE + id)
    if stored is None and key:
        raise KvsError(f"the result at the store key {key!r} has expired or was deleted")
    return stored or reply
