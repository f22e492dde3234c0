"""A client's holds on its values in the store: unnamed code, large variables and shared values.

`core/calls/holders.py` has the rule. Whatever may still send a value refers to its `Hold`: a handle, the
present version of a function, or a call that has not ended. When that object is freed, the hold is dropped.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import time
import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, NamedTuple

from ray_sched.basics.locks import new_lock
from ray_sched.basics.sleeping import sleep
from ray_sched.client.calls.channel import MAX_NAMES
from ray_sched.client.calls.routing import Router
from ray_sched.client.peers.contact import Contact
from ray_sched.client.unused import when_unused
from ray_sched.core.calls.destination import SHARED_VALUES
from ray_sched.core.calls.holders import LEASE_S, RENEW_S, UNHELD_S, folder_of_program
from ray_sched.core.slices import in_slices
from ray_sched.errors import RaySchedError, StoreFullError
from ray_sched.runtime.needs import Hold, Upload

LINGER_S: Final = 1.0
"""The delay before an unused hold is dropped. A function that is pickled for each call needs it again."""
FREED_S: Final = 5.0 * UNHELD_S
"""Within this time after a hold was dropped, the store has freed its value."""
STALLED_S: Final = 60.0
"""An upload waits for space in the store until no pending call has freed a value for this time."""
POLL_S: Final = 0.25


class _Stored(NamedTuple):
    holder: str
    renewal: int | None
    """`Renewals.number` at the upload; None if that has not succeeded."""


class ClientHolds:
    """The holds of one client. Thread-safe."""

    def __init__(self, contact: Contact, router: Router) -> None:
        self._contact = contact
        self._router = router
        self._has_holders = contact.peer.has_holders
        self._folder = folder_of_program(router.member.program)
        self._numbers = itertools.count()
        self._lock = new_lock()
        self._in_use = weakref.WeakValueDictionary[str, Hold]()
        self._stored: dict[str, _Stored] = {}
        """The values that have a hold key, by their store keys."""
        self._unused: list[str] = []
        self._lasting: set[str] = set()
        """Without holders in the store: the values that others may use after this client."""
        self._dropped_at = -math.inf
        self._full_since = math.inf
        """When the store refused the first upload since the last successful one."""
        self._is_planned = False

    def hold(self, key: str, upload: Upload) -> Hold:
        """Return the hold on a value, and upload the value unless the store has it. Raises as `upload`."""
        renewal = self._router.renewals.number
        with self._lock:
            if (hold := self._in_use.get(key)) is None:
                hold = self._in_use[key] = Hold(key, self._lasting)
                when_unused(hold, partial(_on_unused, weakref.ref(self), key))
            if key not in self._stored:
                self._stored[key] = _Stored(f"{self._folder}{next(self._numbers)}", None)
            holder, stored_in = self._stored[key]
        if stored_in != renewal:
            self._plan()
            if self._has_holders:
                self._when_there_is_space(partial(upload, ttl_s=UNHELD_S, holder=holder))
            else:
                upload(ttl_s=0, holder="")
            self._stored[key] = _Stored(holder, renewal)
        return hold

    def adopt(self, key: str) -> Hold | None:
        """Return a hold on a value that another client has uploaded. This does not wait for the store."""

        def write(*, ttl_s: int, holder: str) -> None:
            self._contact.kvs.hold_future({holder: [key]}, LEASE_S)

        with contextlib.suppress(RaySchedError):
            return self.hold(key, write) if self._has_holders else None
        return None

    def is_stored(self, key: str) -> bool:
        """Return whether `hold` would skip the upload."""
        stored = self._stored.get(key)
        return stored is not None and stored.renewal == self._router.renewals.number

    def _plan(self) -> None:
        if not self._is_planned:
            self._is_planned = True
            self._router.member.channel.keep_in_touch()  # so the scheduler notices this program's end
            self._call_later(RENEW_S, self._renew)

    def _call_later(self, delay_s: float, function: Callable[[], None]) -> None:
        self._router.member.connection.call_later(delay_s, function)

    def _when_there_is_space(self, upload: Callable[[], object]) -> None:
        """Upload a value. If the store is full, wait while this client's other values are being freed."""
        while True:
            try:
                upload()
                self._full_since = math.inf
                return
            except StoreFullError:
                self._full_since = min(self._full_since, time.monotonic())
                if not self._may_get_space():
                    raise
            sleep(POLL_S)

    def _may_get_space(self) -> bool:
        now = time.monotonic()
        is_freeing = len(self._stored) > len(self._in_use) or now < self._dropped_at + FREED_S
        is_stalled = now >= max(self._full_since, self._dropped_at) + STALLED_S
        calls_may_hold_values = len(self._in_use) > 1 and bool(self._router.unfinished())
        return is_freeing or (calls_may_hold_values and not is_stalled)

    def on_unused(self, key: str) -> None:
        with self._lock:
            if key in self._stored and self._stored[key].renewal is None and key not in self._in_use:
                del self._stored[key]  # if the store has it after all, the program's end drops it
                return
            self._unused.append(key)
            is_first = len(self._unused) == 1
        if is_first:
            self._call_later(LINGER_S, self._drop_unused)

    def _drop_unused(self) -> None:
        with self._lock:
            keys = [key for key in {*self._unused} if key in self._stored and key not in self._in_use]
            dropped = {key: self._stored.pop(key) for key in keys}
            self._unused = []
        if dropped:
            self._dropped_at = time.monotonic()
        if self._has_holders:
            for holders in in_slices([each.holder for each in dropped.values()], MAX_NAMES):
                self._router.member.channel.drop_holds(holders)
        else:
            with contextlib.suppress(RaySchedError):
                self._contact.kvs.remove_future(*self._only_own(keys))
        self._lasting.difference_update(keys)

    def _only_own(self, keys: Iterable[str]) -> list[str]:
        """Return the shared values that nobody else may use. Other programs may have the same code."""
        return [key for key in keys if key.startswith(SHARED_VALUES) and key not in self._lasting]

    def _renew(self) -> None:
        self._call_later(RENEW_S, self._renew)
        with self._lock, contextlib.suppress(RaySchedError):
            for keys in in_slices([*self._stored] if self._has_holders else [], MAX_NAMES):
                self._contact.kvs.hold_future({self._stored[key].holder: [key] for key in keys}, LEASE_S)

    def close(self) -> None:
        """Drop all holds. The scheduler has accepted the calls that go on after this client."""
        if self._has_holders and self._is_planned and not self._contact.is_program:  # else it says goodbye
            self._router.member.channel.drop_holds([self._folder])
        elif not self._has_holders and not self._router.unfinished():
            with contextlib.suppress(RaySchedError):
                self._contact.kvs.remove(*self._only_own(self._stored.copy()))


def _on_unused(of_client: weakref.ref[ClientHolds], key: str) -> None:
    """The reference is weak, because a client refers to some of its holds, and would never be freed."""
    if (holds := of_client()) is not None:
        holds.on_unused(key)
