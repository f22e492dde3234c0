"""Finds out whether the results of calls are in the store, because Cloudburst executors do not report that.

A Cloudburst executor that gets a reference to a missing store key polls for it, and does nothing else. If it
also has the call that writes this key, it never stops. So a call that refers to the result of another call
stays in the scheduler until the store has that result.

Other references are not checked, because Anna answers each check with the whole value.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.calls.call import Call
from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.effects import Effects
from ray_sched.core.calls.notices import Notices, ToDelay
from ray_sched.core.calls.states import Delayed
from ray_sched.core.calls.table import CallTable
from ray_sched.core.values.references import input_keys

MAX_KEYS: Final = 200_000
CHECK_S: Final = 5.0
"""A waiting call is looked at again after this time. So a restarted Ingress needs no record of the wait."""


class AwaitedResults:
    def __init__(self, table: CallTable, effects: Effects, notices: Notices) -> None:
        self._table = table
        self._effects = effects
        self._notices = notices
        self._writers = BoundedDict[str, str](MAX_KEYS)
        """By store key: the id of the first call that is going to write it; "" if it was seen with a value.

        A call's own id is a store key, too, and needs no entry for that.
        """
        self._waiting: dict[str, dict[Call, float]] = {}
        """The calls that wait for each store key, with the end of their delay."""

    def expect(self, call: Call) -> None:
        """Note that a call is going to write the result key that its caller has chosen."""
        key = call.header.to.key
        self._writers[key] = self._writers.get(key) or call.id

    def is_missing(self, key: str) -> bool:
        """Return whether a key is for a call's result, and was not seen yet. If so, begin to watch it."""
        is_missing = bool(self._writers.get(key, key.removeprefix(ONCE) in self._table.calls))
        if is_missing:
            self._effects.watches.append(key)
        return is_missing

    def hold(self, call: Call, now: float) -> bool:
        """Delay a call that refers to a missing result, and return whether it does. It is in no queue."""
        keys = input_keys(call.header, call.arguments)
        missing = [key for key in keys if self._writers.get(key) != call.id and self.is_missing(key)]
        if missing:
            self._waiting.setdefault(missing[-1], {})[call] = now + CHECK_S
            cause = f"the result at the store key {missing[-1]!r}, to which an argument refers"
            self._notices.append(ToDelay(call, now + CHECK_S, cause))
        return bool(missing)

    def on_stored(self, keys: Iterable[str]) -> Iterator[Call]:
        """Note that these store keys exist, and yield the delayed calls that have waited for them."""
        for key in keys:
            self._writers[key] = ""
            for call, until in self._waiting.pop(key, {}).items():
                if _is_delayed_until(call, until):
                    yield call

    def forget_ended_waits(self) -> None:
        for key, calls in [*self._waiting.items()]:
            self._waiting[key] = {call: at for call, at in calls.items() if _is_delayed_until(call, at)}
            if not self._waiting[key]:
                del self._waiting[key]


def _is_delayed_until(call: Call, until: float) -> bool:
    return isinstance(call.state, Delayed) and call.state.until == until
