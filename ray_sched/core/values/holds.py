"""Reference counting for calls: removes an ended call from the table when its last `Holder` is released."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import filterfalse
from operator import attrgetter
from typing import Final

from ray_sched.core.calls.call import Call, Holder
from ray_sched.core.calls.states import FORGET, GONE
from ray_sched.core.calls.table import CallTable
from ray_sched.core.values.blobs import Blobs

_holders_of: Final = attrgetter("holders")
_is_over: Final = attrgetter("is_over")


class Holds:
    def __init__(self, table: CallTable, blobs: Blobs) -> None:
        self._table = table
        self._blobs = blobs

    def release(self, calls: Iterable[Call], holder: Holder, now: float) -> None:
        """Take one hold off each call, and forget those that nothing needs any more."""
        unheld = []
        for call in calls:
            call.remove_holder(holder)
            if not call.holders:
                unheld.append(call)
        if unheld:
            self.forget_unheld(unheld, now)

    def forget_unheld(self, calls: Iterable[Call], now: float) -> None:
        """Forget each of the calls that is over and has no holder."""
        unheld = [*filter(_is_over, filterfalse(_holders_of, calls))]
        if unheld and (unused := self._blobs.free(unheld)):
            self._table.transition(unused, FORGET, now, GONE)
