"""The I/O thread of an executor: it does what must not wait for a function to return.

It receives messages while the run thread is busy, reports periodically, looks for functions that were
registered again, and stops functions that take too long.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from ray_sched.blobs.kept_mappings import kept_mappings
from ray_sched.blobs.shared_files import remove_spare
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.catalog.registry import FUNCTIONS, is_named_by_content
from ray_sched.core.executors.availability import OVERDUE_US
from ray_sched.core.executors.cached_keys import CACHED_KEYS
from ray_sched.executor.base import FunctionsChanged, FunctionsUnchecked, FunctionsUnused
from ray_sched.executor.parts import LINGER_MS, Components
from ray_sched.executor.run.run_thread import RunThread
from ray_sched.executor.run.time_limits import TimeLimits
from ray_sched.kvs.identity import IDENTITY, identity_in
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.kvs.objects import payload_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import shared_pb2

logger = logging.getLogger(__name__)

BUSY_S: Final = 0.05
"""The I/O thread receives messages if the run thread has not for this time. Also the period of that check."""
IDLE_POLL_S: Final = 0.2
"""The interval between the I/O thread's checks while the executor is idle."""
IDLE_S: Final = 1.0
"""The executor counts as idle if nothing has run for this time."""


class IoThread:
    """The I/O thread, with the main function `run`. `exit_process` ends the process of a stuck function."""

    def __init__(self, parts: Components, run_thread: RunThread, exit_process: Callable[[], None]) -> None:
        self._parts = parts
        self._run_thread = run_thread
        self._exit_process = exit_process
        self._time_limits = TimeLimits(parts, run_thread.return_calls, exit_process)
        self._cached_keys: list[str] = []
        """The cached store keys that were published last."""
        self._versions: dict[str, int] = {}
        """The version of each loaded function, by store key. The store does not send that version again."""

    def run(self) -> None:
        """Work until the executor is stopped, then close the ports."""
        kept_mappings.is_on = True
        try:
            self._work()
            self._time_limits.on_stop()
        except Exception:
            logger.exception("The I/O thread of executor %s exits", self._parts.place)
        finally:
            kept_mappings.is_on = False
            kept_mappings.clear()
            self._parts.receiver.finish()

    def _work(self) -> None:
        parts, run_thread = self._parts, self._run_thread
        constants, load_timeout_s = parts.config.constants, parts.config.executor.load_timeout_s
        now = time.monotonic()
        next_report, next_reload = now + constants.status_period_s, now + constants.reload_period_s
        next_identity = now
        while not parts.stopping.is_set():
            try:
                busy_since = run_thread.busy_since
                if busy_since is not None and now - busy_since >= BUSY_S:
                    parts.receiver.stand_in(BUSY_S, **run_thread.wanted())
                    if parts.events.has_pins and run_thread.running.all:
                        parts.events.has_pins = False
                        threading.Thread(target=run_thread.load_pins, daemon=True).start()
                else:
                    is_idle = now - run_thread.last_work > IDLE_S and not run_thread.running.all
                    parts.stopping.wait(IDLE_POLL_S if is_idle else BUSY_S)
                now = time.monotonic()
                self._time_limits.check(now)
                self._return_calls(now)
                parts.reports.tick(now)
                if now >= next_report:
                    next_report = now + constants.status_period_s
                    parts.renew_files()
                    parts.read_memory_limit()
                    parts.reports.period(now, parts.blobs.listed())
                    if parts.actor is None:
                        self._publish_cached_keys()
                    kept_mappings.clear()
                    parts.objects.expire(now)
                    parts.blobs.cache.expire()
                    remove_spare()
                if now >= next_reload:
                    next_reload = now + constants.reload_period_s
                    self._find_changed_functions(now)
                    if parts.front is not None:
                        parts.front.pins.follow_registrations()
                    self._free_removed_values()
                if now >= next_identity and (sharing := parts.reports.sharing) is not None:
                    next_identity = now + (constants.reload_period_s if sharing.store.identity else 0.0)
                    self._read_store_identity()
                loading_since = parts.functions.loading_since
                if loading_since is not None and now - loading_since > load_timeout_s:
                    self._give_up_loading()
                    return
            except Exception:
                if not parts.stopping.is_set():
                    logger.exception("The I/O thread of executor %s continues after an error", parts.place)

    def _return_calls(self, now: float) -> None:
        """Return the queued calls to the Ingress if a function takes much longer than expected."""
        parts, running = self._parts, self._run_thread.running
        functions = running.all.copy()
        blocking = [
            each for each in functions if each.requests and parts.queue.is_overdue(each.requests[0], now)
        ]
        late = blocking + [
            each
            for each in functions
            if now - each.began >= parts.load.late_after_s(each.function, len(each.requests))
        ]
        is_new = not parts.load.is_late and any(not each.waiting_threads for each in late)
        # Another process of the executor is late, and has the turn.
        lacks_turn = parts.actor is not None and now - parts.actor.turn.waits_since >= OVERDUE_US / 1e6
        is_new = is_new or (lacks_turn and not parts.load.is_late)
        is_stuck = late or lacks_turn or parts.load.required_depth
        # A thread that has just received a call queues it itself, and starts it if it is deep enough.
        is_receiving = self._run_thread.busy_since is None
        has_queued = is_stuck and (parts.queue.queued or (parts.events.queued and not is_receiving))
        if (is_new or has_queued) and parts.lock.acquire(blocking=False):
            try:
                is_late = any(not each.waiting_threads and each in running.all for each in late)
                parts.load.is_late = is_late or (lacks_turn and not parts.has_turn)
                for each in blocking:
                    parts.load.withdraw(each.function)
                if self._run_thread.return_calls() or is_new:
                    parts.reports.status()
            finally:
                parts.lock.release()

    def _publish_cached_keys(self) -> None:
        """Store which values are cached on this machine. Schedulers prefer it for calls that use them."""
        keys = self._parts.blobs.cache.names()
        if keys != self._cached_keys:
            self._cached_keys = keys
            names = shared_pb2.StringSet(keys=keys).SerializeToString()
            self._parts.kvs.put_bytes_future(CACHED_KEYS + self._parts.ip, names)

    def _read_store_identity(self) -> None:
        def on_read(read: Future[Any]) -> None:
            if read.exception() is None:
                self._parts.reports.set_store_identity(identity_in(read.result()))

        self._parts.kvs.get_future(IDENTITY).add_done_callback(on_read)

    def _find_changed_functions(self, now: float) -> None:
        """Look for code that a Cloudburst scheduler has replaced. Native schedulers say so in each run."""
        parts = self._parts
        names = {FUNCTIONS + name: name for name in parts.functions.names() if not is_named_by_content(name)}
        is_idle = now - self._run_thread.last_work >= parts.config.constants.reload_period_s
        if names and is_idle and parts.config.kvs.host != "embedded":
            # An Anna can only send whole functions, so the next call of each one does the check.
            parts.post(FunctionsUnchecked(tuple(names.values())))
            return
        known = {key: self._versions.get(key, 0) for key in names}

        def on_read(read: Future[Any]) -> None:
            if read.exception() is not None:
                return
            changed = []
            for key, lattice in read.result().items():
                if not isinstance(lattice, Lattice):
                    continue
                if parts.functions.is_stale(names[key], payload_of(lattice)):
                    changed.append(names[key])
                elif isinstance(lattice, LWW):
                    known[key] = lattice.version
            self._versions = known
            if changed:
                parts.post(FunctionsChanged(tuple(changed)))

        if names:
            parts.kvs.get_changed_future(known).add_done_callback(on_read)

    def _free_removed_values(self) -> None:
        """Free what this executor keeps of the values that have lost their last holder."""
        parts = self._parts
        needs = parts.functions.needs()
        cached = [key for key in self._cached_keys if key.startswith(SHARED_VALUES)]
        keys = parts.objects.store_keys().union(cached, *needs.values())

        def on_read(read: Future[list[str]]) -> None:
            if read.exception() is None and (gone := keys.difference(read.result())):
                parts.objects.remove(gone)
                parts.blobs.cache.remove(gone.intersection(cached))
                if names := [name for name in needs if not gone.isdisjoint(needs[name])]:
                    parts.post(FunctionsUnused(tuple(names)))

        if keys and parts.config.store_has_holders:
            parts.kvs.existing_future(keys).add_done_callback(on_read)

    def _give_up_loading(self) -> None:
        parts, pin = self._parts, self._run_thread.loading
        timeout_s = parts.config.executor.load_timeout_s
        logger.error("Loading a function took longer than %g s: executor %s exits", timeout_s, parts.place)
        if pin is not None:
            parts.reports.answer_pin(pin, False, cb.EXECUTION_ERROR)
        parts.reports.close(LINGER_MS)
        self._exit_process()
