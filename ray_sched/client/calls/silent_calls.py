"""Looks after calls from which nothing comes back: in the key-value store, and whether the scheduler
lives."""

from __future__ import annotations

import concurrent.futures
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from ray_sched.client.calls.open_call import OpenCall
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.presence import Presence
from ray_sched.errors import (
    KvsError,
    NotRunningError,
    RaySchedError,
)
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import Lattice
from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON

STORE_WAIT_S: Final = 1.0
"""Our key-value store answers when there is a result, or after this time."""
FIRST_POLL_S: Final = 0.0005
"""An Anna answers at once, so the key is read again after this time, which grows to `LONGEST_POLL_S`."""
LONGEST_POLL_S: Final = 0.02
SEARCH_PERIOD_S: Final = 1.0
"""How often, and for calls of which age, the store is searched for results that were not received."""
MOST_SEARCHED: Final = 1000
"""Calls in one search."""
CHECK_S: Final = 10.0
"""While calls run, the scheduler must answer a request in this time; then the next one is sent."""
SILENT_S: Final = 60.0
"""If it misses all answers for this time, which is enough for a restart, the calls end with an error."""


class SilentCalls:
    def __init__(
        self,
        connection: Connection,
        kvs: KvsClient,
        in_flight: Mapping[str, OpenCall],
        deliver: Callable[[str, Lattice], None],
        fail: Callable[[OpenCall, BaseException], None],
    ) -> None:
        self._connection = connection
        self._kvs = kvs
        self._in_flight = in_flight
        self._deliver = deliver
        self._fail = fail
        self.presence: Presence | None = None
        self._search_planned = threading.Lock()
        """Held while a search for lost results is planned."""
        self._next_check = 0.0
        """When the scheduler is checked again."""
        self._missed = 0
        """How many answers in a row it has missed. The time alone proves nothing: this process may have been
        suspended."""

    def on_sent(self, now: float) -> None:
        if now >= self._next_check or not self._search_planned.locked():
            self.check_scheduler(now)
            self._plan_search()

    def read(self, key: str) -> Lattice:
        lattice = self._kvs.get(key)
        if lattice is None:
            raise KvsError(f"the result was stored at key {key!r}, which is no longer there")
        return lattice

    def wait_for_key(self, id: str, key: str = "", pause_s: float = FIRST_POLL_S) -> None:
        """Deliver a call's result as soon as its key has one."""
        call = self._in_flight.get(id)
        if call is None:
            return
        key = key or call.future.key or id
        sent_at = time.monotonic()

        def on_read(read: concurrent.futures.Future[Lattice | None]) -> None:
            result = None if read.exception() else read.result()
            if result is not None:
                self._deliver(id, result)
            elif read.exception() is None and time.monotonic() - sent_at >= LONGEST_POLL_S:
                self.wait_for_key(id, key)  # our store, which has waited itself
            else:
                again = partial(self.wait_for_key, id, key, min(1.5 * pause_s, LONGEST_POLL_S))
                self._connection.call_later(pause_s, again)

        try:
            self._kvs.get_future(key, STORE_WAIT_S).add_done_callback(on_read)
        except KvsError as error:  # its client is closed or overloaded
            self._fail(call, error)

    def _plan_search(self) -> None:
        if self._search_planned.acquire(blocking=False):
            self._connection.call_later(SEARCH_PERIOD_S, self._search)

    def _search(self) -> None:
        """Read the results that could not be sent to this client: they are stored at the calls' ids."""
        self._search_planned.release()
        now = time.monotonic()
        old = [
            call.id
            for call in [*self._in_flight.values()]
            if now - call.sent_at >= SEARCH_PERIOD_S and call.id
        ]
        if self._in_flight:
            self._plan_search()
        if not old:
            return
        self.check_scheduler(now)
        first = int(now / SEARCH_PERIOD_S) * MOST_SEARCHED % len(old)  # each search takes the next ones

        def on_read(read: concurrent.futures.Future[dict[str, Lattice | None]]) -> None:
            for id, result in ({} if read.exception() else read.result()).items():
                if result is not None:
                    self._deliver(id, result)

        self._kvs.get_many_future(old[first : first + MOST_SEARCHED]).add_done_callback(on_read)

    def check_scheduler(self, now: float) -> None:
        """Find out whether the scheduler replies, and report this program, unless that was done a short time
        ago."""
        if now < self._next_check:
            return
        self._next_check = now + CHECK_S
        if self.presence is not None:
            self.presence.report(CHECK_S, self._on_checked)
        else:
            self._connection.send_request(
                ports.CONNECT, [WANTS_REASON], "check the scheduler", CHECK_S, self._on_checked
            )

    def _on_checked(self, reply: list[bytes] | RaySchedError) -> None:
        """End the calls if the scheduler has not answered for too long."""
        self._missed = self._missed + 1 if isinstance(reply, RaySchedError) else 0
        if self._missed * CHECK_S < SILENT_S:
            return
        host = self._connection.host
        reason = f"the scheduler on {host} has not answered for {SILENT_S:g} s: is it still running?"
        for call in list(self._in_flight.values()):
            self._fail(call, NotRunningError(f"call {call.future.what}: {reason}"))
