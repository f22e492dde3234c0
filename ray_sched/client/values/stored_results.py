"""Results that a client reads from the key-value store.

Kept results are there after they have left the scheduler's table. And Cloudburst executors, or any executors
behind a Cloudburst scheduler, store a result without sending an answer.
"""

from __future__ import annotations

import concurrent.futures
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from ray_sched.client.transport.connection import Connection
from ray_sched.core.backoff import Backoff
from ray_sched.core.calls.destination import ONCE, RESULTS
from ray_sched.errors import KvsError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import LWW, Lattice
from ray_sched.wire.answer_forms import stored_key

STORE_WAIT_S: Final = 1.0
"""The embedded store answers when there is a result, or after this time."""
POLLS: Final = Backoff(0.0005, 0.02, factor=1.5)
"""Anna answers at once, so the store is asked again at these intervals."""


class StoredResults:
    def __init__(self, connection: Connection, kvs: KvsClient) -> None:
        self._connection = connection
        self._kvs = kvs

    def read(self, key: str) -> Lattice:
        """Return the result at a store key. Raises KvsError, TimedOutError."""
        lattice = self._kvs.get(key)
        if lattice is None:
            raise KvsError(f"the result at the store key {key!r} has expired or was deleted")
        return lattice

    def kept(self, name: str) -> Lattice | None:
        """Return the kept result of a call by its id or idempotency key. Raises KvsError, TimedOutError."""
        places = [RESULTS + name, ONCE + name, name]
        found = self._kvs.get_many(places)
        lattice = next((found[place] for place in places if found[place] is not None), None)
        link = stored_key(lattice.value) if isinstance(lattice, LWW) else ""
        return self._kvs.get(link) if link else lattice

    def wait_for(
        self,
        key: str,
        is_wanted: Callable[[], bool],
        deliver: Callable[[Lattice | KvsError], None],
        interval_s: float = POLLS.first_s,
    ) -> None:
        """Deliver the value of a store key as soon as it has one, for as long as it is wanted."""
        sent_at = time.monotonic()

        def on_read(read: concurrent.futures.Future[Lattice | None]) -> None:
            result = None if read.exception() else read.result()
            if result is not None:
                deliver(result)
            elif read.exception() is None and time.monotonic() - sent_at >= POLLS.longest_s:
                self.wait_for(key, is_wanted, deliver)  # our store, which has waited itself
            else:
                again = partial(self.wait_for, key, is_wanted, deliver, POLLS.next_s(interval_s))
                self._connection.call_later(interval_s, again)

        try:
            if is_wanted():
                self._kvs.get_future(key, STORE_WAIT_S).add_done_callback(on_read)
        except KvsError as error:  # its client is closed or overloaded
            deliver(error)
