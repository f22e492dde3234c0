"""Moves a program's large arguments along their routes (`argument_routes.py`), and frees them.

Arguments live as long as their call. `PendingCall.arguments` stay as they were made. Only what is sent,
`SentArguments.message`, changes with the route.

In the store, a file of one call belongs to that call, and the scheduler frees it. A file that several calls
name is a shared value, which this program frees.
"""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Final

from ray_sched.basics.locks import new_lock, new_reentrant_lock
from ray_sched.blobs import own_files
from ray_sched.blobs.own_files import IN_PARTS, STORED_BYTES, OwnFile
from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.channel import MAX_NAMES, Channel
from ray_sched.client.calls.pending_call import PendingCall, SentArguments
from ray_sched.client.peers.contact import Contact
from ray_sched.client.shared_values import SharedValues
from ray_sched.client.transport.connection import OnReply
from ray_sched.client.values.argument_files import ArgumentFiles, call_type
from ray_sched.client.values.argument_routes import (
    FILES,
    MESSAGE,
    MESSAGE_THEN_STORE,
    STORE,
    TRANSITIONS,
    Event,
    Files,
    Size,
    Store,
    choose_route,
)
from ray_sched.client.values.arguments import (
    arguments_in,
    parse_given,
    store_large_values,
    without_files,
)
from ray_sched.core.calls.call import header_of
from ray_sched.core.calls.destination import GIVEN
from ray_sched.core.values.blob_names import STORED_S
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.kvs.value_files import FILE_BYTES
from ray_sched.runtime.asyncio_internals import running_loop
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import parse
from ray_sched.wire.sizes import MAX_VALUE_BYTES

LATEST_S: Final = 10.0
"""How long the files of the latest call outlive it, so that the next call need not send them again."""
AVOID_S: Final = 30.0
"""After a failed upload, arguments stay in messages for this time. Otherwise each call may wait in vain."""
STORE_LATER_S: Final = 0.05
"""The delay before the arguments of a job move from its message to the store. A short job ends sooner."""


class LargeArguments:
    """The large arguments of one client's calls. Thread-safe."""

    def __init__(self, contact: Contact, channel: Channel, files: ArgumentFiles) -> None:
        self.held: dict[str, SentArguments] = {}
        """By id, the arguments of ended calls that run again if their large results are lost."""
        self._connection = contact.connection
        self._kvs = contact.kvs
        self._peer = contact.peer
        self._channel = channel
        self.files = files
        self._is_leaving = self._avoids_store = False
        self.numbers = itertools.count()
        """For store keys. Sessions share them: a scheduler removes the keys of a call that it returns."""
        self._moving = new_reentrant_lock()
        self._thread = ThreadPoolExecutor(1, "arguments")
        self.shared: SharedValues | None = None
        self._latest: list[OwnFile] = []
        self._latest_until = 0.0
        self._has_timer = new_lock()

    def reuse_with(self, shared: SharedValues) -> None:
        """Let calls share equal parts of their large arguments. In the store, `shared` manages them."""
        self.shared = shared
        self.files.reuses = True

    # --- moving ---

    def prepare(self, call: PendingCall) -> None:
        """Choose the route for the arguments of a call that is sent next, and put them there.

        Raises BadMessageError if no route takes them.
        """
        # A job may wait for long. In the store, its arguments take no memory meanwhile.
        is_on_disk = call.options.detached and self._peer.is_durable
        stored_bytes = min(LARGE_BYTES if is_on_disk else STORED_BYTES, self._peer.max_message_bytes // 2)
        if not call.dependencies.has_files and len(call.arguments) < stored_bytes:
            call.large = None
            return
        # If it is sent again, the scheduler may have the earlier message, and ignore this one.
        may_be_in_use = call.large is not None and call.large.needs_program and not self._is_leaving
        call.large = large = SentArguments(call, stored_bytes)
        if large.files and (self.files.may_travel or any(file.is_reused for file in large.files)):
            self._keep_latest(large.files)
        kind = call_type(call.options, has_result_key=bool(call.future.key))
        files = self._files_for(large, may_be_in_use=may_be_in_use)
        route = choose_route(kind, files, self._store_for(call), self._size_of(large))
        with contextlib.suppress(OSError):  # the files are gone, which the call's executor will report
            if route == STORE and not self._move_to_store(large):
                route = choose_route(kind, files, "none", self._size_of(large))
            if route in (MESSAGE, MESSAGE_THEN_STORE):
                self._check_fits_in_message(large)
                _move_to_message(large)
            large.route = route
        large.needs_program = large.route == FILES
        if large.keys or route == MESSAGE_THEN_STORE:
            call.change_header(has_files=True)
        if route == MESSAGE_THEN_STORE:
            large.header = call.header
            self._connection.call_later(STORE_LATER_S, partial(self._store_when_accepted, call, large))

    def _files_for(self, large: SentArguments, *, may_be_in_use: bool) -> Files:
        are_readable = large.has_files and not any(file.is_for_store for file in large.files)
        # After a fallback, the client avoids its files, unless this call has no alternative.
        are_wanted = self.files.in_files or may_be_in_use or not self._fits_in_message(large)
        return self.files.access if are_readable and are_wanted else "none"

    def _store_for(self, call: PendingCall) -> Store:
        if not self._takes_stored(call.header):
            return "none"
        return "now" if self._may_wait(even_in_loop=call.mode.blocks_caller) else "later"

    def _size_of(self, large: SentArguments) -> Size:
        if any(file.size > MAX_VALUE_BYTES for file in large.files):
            return "exceeds store"
        return "fits" if self._fits_in_message(large) else "exceeds message"

    def _fits_in_message(self, large: SentArguments) -> bool:
        return large.size < self._peer.max_message_bytes

    def _check_fits_in_message(self, large: SentArguments) -> None:
        if not self._fits_in_message(large):
            raise BadMessageError(
                f"arguments of {large.size} bytes exceed the message limit of {self._peer.max_message_bytes} "
                "(scheduler.max_message_bytes), and the store cannot take them: it needs free capacity, and "
                f"accepts at most {MAX_VALUE_BYTES} bytes for each"
            )

    def is_bound_to_store(self, large: SentArguments) -> bool:
        """Return whether arguments are in the store, and have no further route."""
        return large.route == STORE and not self._fits_in_message(large)

    def _store_when_accepted(self, call: PendingCall, large: SentArguments) -> None:
        if call.large is not large or call.future.has_ended() or call.joined:
            return
        if call.is_accepted:
            self._in_thread(partial(self._store_accepted, call, large))
        else:
            self._connection.call_later(STORE_LATER_S, partial(self._store_when_accepted, call, large))

    def _store_accepted(self, call: PendingCall, large: SentArguments) -> None:
        """Move the arguments of a job from its message to the store. After an error they stay there."""
        with self._moving, contextlib.suppress(RaySchedError):
            if not call.future.has_ended():
                self._apply(large, "accepted")
            if large.keys:
                self._channel.batches.replace_arguments(large, lambda refusal: None)

    def _keep_latest(self, files: list[OwnFile]) -> None:
        self._latest = files
        self._latest_until = time.monotonic() + LATEST_S
        if self._has_timer.acquire(blocking=False):
            self._connection.call_later(LATEST_S, self._on_timer)

    def _on_timer(self) -> None:
        if (left_s := self._latest_until - time.monotonic()) > 0:
            self._connection.call_later(left_s, self._on_timer)
        else:
            self._latest = []
            self._has_timer.release()

    def leave(self, calls: list[PendingCall]) -> list[SentArguments]:
        """Use no further files, and return the arguments that have to move before the program ends.

        These are the arguments of the pending `calls`. If one of these calls has inputs, the `held` arguments
        move too, because calls that have ended may have to run again.
        """
        self._is_leaving = True
        self.files.stop_using()
        needed = [call.large for call in calls if call.large is not None]
        if any(call.dependencies.inputs for call in calls):
            needed += self.held.copy().values()
        return [large for large in needed if large.needs_program]

    def replace(self, large: SentArguments, on_refused: OnReply, *, to_store: bool) -> None:
        """Give the scheduler arguments that need nothing of this program.

        Raises BadMessageError if neither the store nor a message takes them; other RaySchedErrors; OSError.
        """
        self.files.stop_using()  # later calls would need the same fallback
        if not to_store and self.shared is not None:
            self.shared.forget_files()
        with self._moving:
            self._apply(large, "release files" if to_store else "send inline")
            self._channel.batches.replace_arguments(large, on_refused)

    def replace_soon(self, large: SentArguments, on_refused: OnReply, *, to_store: bool) -> None:
        """Run `replace` in another thread, so that the receiving one is not blocked.

        `on_refused` also gets errors.
        """

        def replace() -> None:
            try:
                self.replace(large, on_refused, to_store=to_store)
            except Exception as error:
                on_refused(RaySchedError(f"the arguments of {large.what} cannot be sent again: {error}"))

        self._in_thread(replace)

    def _in_thread(self, function: Callable[[], None]) -> None:
        try:
            self._thread.submit(function)
        except RuntimeError:  # the program is exiting, and `ClientShutdown` moves what is left
            self._connection.call_later(0.0, partial(self._unless_moving, function))

    def _unless_moving(self, function: Callable[[], None]) -> None:
        """Call a function once `_moving` is free, without blocking.

        The thread that holds the lock may be waiting for a reply, which only this thread can receive.
        """
        if not self._moving.acquire(blocking=False):
            self._connection.call_later(0.05, partial(self._unless_moving, function))
            return
        try:
            function()
        finally:
            self._moving.release()

    def _may_wait(self, *, even_in_loop: bool = False) -> bool:
        is_callback = self._connection.is_in_callback() or self._kvs.is_in_callback()
        return not is_callback and (even_in_loop or running_loop() is None)

    def _takes_stored(self, header: bytes) -> bool:
        """Return whether the executor of a call with this header reads arguments from the store."""
        peer = self._peer
        return peer.takes_stored_arguments or (peer.takes_stored_jobs and header_of(header).is_job)

    def _apply(self, large: SentArguments, event: Event) -> None:
        """Move arguments as `TRANSITIONS` says. The caller holds `_moving`. Raises as `replace` does."""
        before, after = TRANSITIONS[event]
        if large.route not in before:
            return
        if after == STORE:
            if not (self._may_wait() and self._takes_stored(large.header) and self._move_to_store(large)):
                self._apply(large, "upload failed")
                return
        else:
            self._check_fits_in_message(large)
            _move_to_message(large)
        large.route = after

    def _move_to_store(self, large: SentArguments) -> bool:
        """Upload the arguments. Return whether the store has taken them."""
        if self._avoids_store:
            return False
        try:
            large.message = self._stored(large)
        except BadMessageError:  # they are too large, which says nothing about later arguments
            self._remove(large)
            return False
        except RaySchedError:
            self._remove(large)
            self._avoids_store = True
            self._connection.call_later(AVOID_S, partial(setattr, self, "_avoids_store", False))
            return False
        return True

    def _stored(self, large: SentArguments) -> bytes:
        """Write the large values to the store, and return arguments that name them. Raises RaySchedError."""
        given = parse_given(large.header, large.own)
        for arguments in arguments_in(given).values():
            for value in arguments.values:
                if value.parts:
                    names = {part.file for part in value.parts if part.file}
                    keys = {name: self._put_file(large, name) for name in names}
                    for part in value.parts:
                        part.key = keys.get(part.file, "")
                    value.blob.key = IN_PARTS
                elif value.shared:
                    value.blob.key = self._put_file(large, value.shared)
        store_large_values(given, large.stored_bytes, partial(self._put, large))
        return given.SerializeToString() if large.keys or large.has_files else large.own

    def _put_file(self, large: SentArguments, name: str) -> str:
        file = own_files.named(name)
        _check_size(file.size)
        if file.is_reused and self.shared is not None:
            return self.shared.key_of(file)
        if file.size < FILE_BYTES:
            return self._put(large, bytes(file.content().whole))
        self._kvs.put_file(key := self._new_key(large), file.content(), STORED_S)
        return key

    def _put(self, large: SentArguments, content: bytes) -> str:
        _check_size(len(content))
        self._kvs.put_expiring(key := self._new_key(large), content, STORED_S)
        return key

    def _new_key(self, large: SentArguments) -> str:
        large.keys.append(key := f"{GIVEN}{large.id}-{next(self.numbers)}")
        return key

    # --- freeing ---

    def on_refused(self, call: PendingCall, reply: list[bytes] | RaySchedError) -> None:
        """Remove the stored arguments of a call, unless the scheduler may have accepted it."""
        if call.large is not None and not isinstance(reply, RaySchedError):
            self._remove(call.large)

    def _remove(self, large: SentArguments) -> None:
        while large.keys:
            with contextlib.suppress(RaySchedError):  # then it expires
                self._kvs.remove_future(large.keys.pop())

    def hold(self, call: PendingCall) -> None:
        """Keep the files of a call that has ended with a large result, until the scheduler frees them."""
        large = call.large
        if large is None or not call.options.retries:
            return
        if large.needs_program and not large.is_freed:
            self.held[large.id] = large

    def free(self, id: str, call: PendingCall | None) -> None:
        """Free the files of a call, because the scheduler no longer needs them. The call may be pending."""
        self.held.pop(id, None)
        if call is not None and call.large is not None:
            call.large.is_freed = True

    def check_held(self) -> None:
        """Free the files of the calls that the scheduler no longer has. Use it after answers were lost."""
        ids = [*self.held]
        for start in range(0, len(ids), MAX_NAMES):
            some = ids[start : start + MAX_NAMES]
            with contextlib.suppress(RaySchedError):
                self._channel.look_up(some, partial(self._on_looked_up, some))

    def _on_looked_up(self, ids: list[str], reply: list[bytes] | RaySchedError) -> None:
        if isinstance(reply, RaySchedError) or any(reply[1:]):
            self._connection.call_later(1.0, self.check_held)
            return
        for id in {*ids}.difference(parse(pb.CallStates, reply[0]).states):
            self.held.pop(id, None)

    def close(self) -> None:
        self._thread.shutdown(wait=False)
        self.files.close()
        self.held.clear()
        self._latest = []


def _move_to_message(large: SentArguments) -> None:
    large.message = without_files(header_of(large.header), large.own) if large.has_files else large.own
    large.keys = []


def _check_size(size: int) -> None:
    if size > MAX_VALUE_BYTES:
        raise BadMessageError(f"a value of {size} bytes exceeds the store's limit of {MAX_VALUE_BYTES}")
