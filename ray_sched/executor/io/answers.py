"""Sends results and errors to callers, or writes them to the key-value store.

Writes are asynchronous, and are repeated until the store answers. A call's journal entry ends once its result
is stored or sent.

Results that nobody chose a key for are kept for `kvs.result_ttl_s`. The store removes them, copies of sent
ones earlier if they take too much room (`kvs/store.py`).
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import time
from collections import deque
from concurrent.futures import Future
from typing import Any, Final

from ray_sched.blobs.shared_files import remove
from ray_sched.core.calls.destination import RESULTS, Destination
from ray_sched.core.calls.programs import first_id
from ray_sched.core.executing.events import Fail
from ray_sched.errors import BadMessageError, KvsError, NoResourcesError, TimedOutError
from ray_sched.executor.io.held_results import HeldResults
from ray_sched.executor.io.outbox import Outbox
from ray_sched.executor.io.prints import Prints
from ray_sched.executor.process.previous_process import ENDED
from ray_sched.executor.run.call_history import History
from ray_sched.executor.state.dependencies import Dependencies
from ray_sched.journal.record_file import PendingRecords
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.fallback_error import fallback_errors, is_fallback_error
from ray_sched.kvs.lattices import Lattice, MultiCausal, SetLattice
from ray_sched.observe.logs import fields
from ray_sched.serialization.values import dumps, failure
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import RESULTS_ID, stored_at
from ray_sched.wire.ports import MAX_VALUE_BYTES

logger = logging.getLogger(__name__)

MAX_RETRIES: Final = 100_000
"""Failed writes that may wait to be repeated."""
PAUSE_S: Final = 0.05
"""Pause before the next result if too many writes have failed."""
MAX_WRITES: Final = 1000
"""Writes in flight or failed. The next one waits until one of them is done."""
MAX_RESULT_BYTES: Final = MAX_VALUE_BYTES - 2**20
"""Clients close the connection if an answer is larger."""
UNTAKEN_S: Final = 600.0
"""After this time, a result in shared memory that no caller has taken over is removed."""
LONG_CALL_S: Final = 1.0
"""The results of calls that ran for this time or longer are kept..."""
MAX_KEPT_BYTES: Final = 2**24
"""...unless they are larger than this."""
NOT_FOUND: Final = dumps(("ERROR", cb.GenericResponse(error=cb.FUNC_NOT_FOUND).SerializeToString()))
"""The result of a function that does not exist. The original Cloudburst sends it without a text."""


class Answers:
    """Only the thread that holds the executor's lock may use it.

    `result_ttl_s` is how long results are stored for which the caller named no key; 0: forever. If
    `keeps_results`, the store has room for results that were also sent to their callers.
    """

    def __init__(
        self,
        kvs: KvsClient,
        outbox: Outbox,
        journal: PendingRecords[Destination],
        write_timeout_s: float,
        history: History,
        result_ttl_s: int = 0,
        keeps_results: bool = True,
        prints: Prints | None = None,
        held: HeldResults | None = None,
    ) -> None:
        self._result_ttl_s = result_ttl_s
        self._keeps_results = keeps_results
        self._prints = prints
        self._held = held
        self._history = history
        self.lost = 0
        """Results that could be neither sent nor stored."""
        self._kvs = kvs
        self._outbox = outbox
        self._journal = journal
        self._write_timeout_s = write_timeout_s
        self._writes: set[Future[Any]] = set()
        self._retries: deque[tuple[Destination, str, Lattice, int, bool]] = deque()
        self._files: deque[tuple[float, str]] = deque()
        """Results in shared memory, and when they were written."""
        self._closing = False

    def result(
        self,
        to: Destination,
        value: bytes,
        dependencies: Dependencies,
        entry: int,
        temporary: bool = False,
        as_set: SetLattice | None = None,
    ) -> None:
        """Send or store a serialized `Value`. It is `temporary` if the caller named no key for it. If it is
        stored, `as_set` takes its place."""
        if len(value) > MAX_RESULT_BYTES:
            reason = f"a result of {len(value)} bytes: the limit is {MAX_RESULT_BYTES}; return it in parts"
            value, as_set = failure(reason), None
        try:
            self._deliver(to, value, dependencies, entry, temporary, as_set)
        except KvsError as error:  # for example, the key is too long
            self._lose(to, error)
            self._journal.remove(entry)

    def hold(self, to: Destination, value: bytes, entry: int) -> bool:
        """Send a result with the next `send_held`. Returns False if it has to be sent by itself."""
        has_prints = self._prints is not None and to.call_id in self._prints.open
        return (
            self._held is not None
            and not has_prints
            and not to.is_stored
            and self._held.add(to, value, entry)
        )

    def send_held(self) -> None:
        if self._held is None or not self._held.by_caller:
            return
        for caller, held in self._held.by_caller.items():
            results = cb.Results(
                ids=[to.call_id for to, _, _ in held], values=[value for _, value, _ in held]
            )
            try:
                self._outbox.send(caller, RESULTS_ID.encode(), results.SerializeToString())
            except (BadMessageError, NoResourcesError):
                for to, value, entry in held:
                    self.result(to, value, Dependencies(), entry)
            else:
                self._journal.remove(*[entry for _, _, entry in held])
        self._held.clear()

    def _deliver(
        self,
        to: Destination,
        value: bytes,
        dependencies: Dependencies,
        entry: int,
        temporary: bool,
        as_set: SetLattice | None,
    ) -> None:
        if to.reply_to and not to.is_stored:
            if self._reply(to, value):  # no entry of the history: this comes with "is done"
                self._journal.remove(entry)
            else:  # the caller also looks for the result at the call's id
                self._put(to, to.key, self._kvs.last_write(to.key, value), entry)
        elif to.address:
            try:
                self._outbox.send(to.address, value)
                self._history.result(to, "result sent to {}", to.address)
            except (BadMessageError, NoResourcesError) as error:
                self._lose(to, error)
                self._store_fallback(to, f"the result could not be sent: {error}", entry)
            else:
                self._journal.remove(entry)
        elif to.causal:
            lattice = MultiCausal(*dependencies.of_write(to.key, to.writer), frozenset((value,)))
            self._put(to, to.key, lattice, entry, temporary)
        else:
            self._put(to, to.key, as_set or self._kvs.last_write(to.key, value), entry, temporary)

    def keep(self, to: Destination, value: bytes) -> None:
        """Store a copy of a result that is sent to its caller, for `Client.future`. It may get lost."""
        if self._keeps_results and to.reply_to and not to.is_stored and len(value) <= MAX_KEPT_BYTES:
            self._put_unconfirmed(RESULTS + first_id(to.call_id), value)

    def link(self, to: Destination, key: str) -> None:
        """Store where the result of a call with a `key` will be, for `Client.future`."""
        for name in (first_id(to.call_id), key):
            self._put_unconfirmed(RESULTS + name, stored_at(to.key))

    def _put_unconfirmed(self, key: str, value: bytes) -> None:
        with contextlib.suppress(KvsError):
            write = self._kvs.put_future(
                key, self._kvs.last_write(key, value), self._result_ttl_s, replaces=True
            )
            self._writes.add(write)
            write.add_done_callback(self._writes.discard)

    def note_file(self, name: str) -> None:
        """Remove this file of shared memory later, unless the caller takes it over."""
        self._files.append((time.monotonic(), name))

    def _reply(self, to: Destination, value: bytes) -> bool:
        """Send a reply to a caller. Returns False if its connection does not take it."""
        if self._prints is not None and self._prints.open:
            self._prints.end(to.call_id)
        try:
            self._outbox.send(to.reply_to, to.call_id.encode(), value)
        except (BadMessageError, NoResourcesError):
            return False
        return True

    def error(self, to: Destination, value: bytes, entry: int, temporary: bool = False) -> None:
        """Send or store a serialized error value."""
        self.result(to, value, Dependencies(), entry, temporary)

    def expired(self, fail: Fail) -> None:
        """Send an error for a function whose triggers did not all arrive.

        Unless it is the call's first function, another one may have answered the call. That answer is not
        overwritten, and no second one is sent.
        """
        to = Destination.of_error(fail.schedule)
        if fail.is_source and not to.is_stored:
            self.error(to, failure(fail.reason), fail.entry)
        else:
            self._store_fallback(to, fail.reason, fail.entry)

    def executor_died(
        self,
        to: Destination,
        entry: int,
        reason: str = ENDED,
        cause: cb.RemoteError.Cause = cb.RemoteError.EXECUTOR_DIED,
        traceback: str = "",
    ) -> None:
        """Send an error for a call that this executor's process could not finish.

        Its result may be stored nevertheless: by that process, or by another executor if the DAG has
        branches.
        """
        self._history.result(to, "the previous process did not finish this call: {}", reason)
        if not to.is_stored and not to.speculative:
            error = failure(reason, cause=cause, traceback=traceback)
            if cause != cb.RemoteError.NOT_STARTED:
                self.keep(to, error)
            self.error(to, error, entry)
        else:
            self._store_fallback(to, reason, entry, cause, traceback)

    def _store_fallback(
        self,
        to: Destination,
        reason: str,
        entry: int,
        cause: cb.RemoteError.Cause = cb.RemoteError.RAISED,
        traceback: str = "",
    ) -> None:
        """Store an error that does not replace a result."""
        try:
            for key, lattice in fallback_errors(to, reason, cause=cause, traceback=traceback).items():
                self._put(to, key, lattice, entry)
        except KvsError as error:
            self._lose(to, error)
            self._journal.remove(entry)

    def finish_writes(self, timeout_s: float) -> None:
        """Stop repeating failed writes, and wait for those in flight."""
        self._closing = True
        self.await_writes(timeout_s)

    def await_writes(self, timeout_s: float) -> None:
        """Wait until all writes are done."""
        if self._writes:
            concurrent.futures.wait(self._writes.copy(), timeout_s)

    def _put(self, to: Destination, key: str, lattice: Lattice, entry: int, temporary: bool = False) -> None:
        temporary = temporary or is_fallback_error(lattice) or (bool(to.reply_to) and key == to.call_id)
        ttl_s = self._result_ttl_s if temporary else 0
        write = self._kvs.put_future(key, lattice, ttl_s, replaces=not is_fallback_error(lattice))

        def on_done(done: Future[None]) -> None:
            self._writes.discard(done)
            failure = done.exception()
            if failure is None:
                self._history.result(to, "result stored at key {}", key)
                has_reply = to.reply_to and to.is_stored and not is_fallback_error(lattice)
                if has_reply and not self._reply(to, stored_at(key)):
                    self._retries.append((to._replace(key=to.call_id), to.call_id, lattice, entry, True))
                    return
                self._journal.remove(entry)
            elif self._closing:
                self._lose(to, failure)  # the entry stays open: the next process answers the call
            elif isinstance(failure, TimedOutError) or type(failure) is KvsError:
                self._retries.append((to, key, lattice, entry, temporary))
            else:
                self._lose(to, failure)
                self._journal.remove(entry)

        self._writes.add(write)
        write.add_done_callback(on_done)
        if len(self._writes) + len(self._retries) > MAX_WRITES:
            self._wait_for_one()

    def _wait_for_one(self) -> None:
        writes = self._writes.copy()
        if writes:
            concurrent.futures.wait(writes, self._write_timeout_s, concurrent.futures.FIRST_COMPLETED)
        elif self._retries:
            time.sleep(PAUSE_S)
        if len(self._retries) > MAX_RETRIES:
            to, *_ = self._retries.popleft()
            # The entry stays open: the next process answers the call.
            self._lose(to, NoResourcesError("too many results wait for the key-value store"))

    def retry(self) -> None:
        """Repeat failed writes, and remove results in shared memory that no caller has taken over."""
        while self._files and time.monotonic() - self._files[0][0] > UNTAKEN_S:
            remove(self._files.popleft()[1])
        for _ in range(len(self._retries)):
            if not self._retries:  # `_put` may give up the oldest ones
                return
            to, key, lattice, entry, temporary = self._retries.popleft()
            try:
                self._put(to, key, lattice, entry, temporary)
            except KvsError as error:
                self._lose(to, error)

    def _lose(self, to: Destination, error: BaseException) -> None:
        self.lost += 1
        self._history.result(to, "result lost: {}", type(error).__name__)
        logger.warning("a result is lost", extra=fields(id=to.call_id, why=str(error)))
