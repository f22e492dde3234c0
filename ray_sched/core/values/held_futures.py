"""Tracks which clients still have the futures of large results.

Such a result (a *blob*, see `blobs.py`) is freed when no future and no pending call needs it.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ray_sched.core.calls.call import Call, Holder
from ray_sched.wire import calls_pb2 as pb

CLAIM_S: Final = 60.0
"""Time that a client has to look up its futures, from its first message to a restarted Ingress."""
FUTURES_S: Final = 86_400.0
"""Time for which a silent client keeps its futures. It is long, because the client's computer may sleep."""


class HeldFutures:
    """For each client, the calls with blobs whose futures it has. These calls have the holder `FUTURE`.

    This is not in the journal: a client that sees a restart looks these calls up again. Until the time for
    that is over, the client counts as having the futures of all its calls with blobs.
    """

    def __init__(self) -> None:
        self._calls: dict[str, dict[str, Call]] = {}
        self._heard_at: dict[str, float] = {}
        self._after_goodbye: set[str] = set()
        self._unclaimed: dict[str, tuple[float, set[str]]] = {}
        """After a restart: the calls that each client has not looked up, and until when they stay."""

    def restore(self, calls: Iterable[Call], until: float, now: float) -> None:
        for call in calls:
            self.add(call.header.caller, call, now)
            self._unclaimed.setdefault(call.header.caller, (until, set()))[1].add(call.id)

    def add(self, caller: str, call: Call, now: float) -> None:
        calls = self._calls.setdefault(caller, {})
        self._heard_at.setdefault(caller, now)
        if caller in self._unclaimed:
            self._unclaimed[caller][1].discard(call.id)
        if call.id not in calls:
            calls[call.id] = call
            call.add_holder(Holder.FUTURE)

    def on_heard(self, caller: str, now: float) -> None:
        if caller in self._calls:
            self._heard_at[caller] = now
        if caller in self._unclaimed:
            until, ids = self._unclaimed[caller]
            self._unclaimed[caller] = min(until, now + CLAIM_S), ids

    def release(self, release: pb.Release) -> list[Call]:
        """Forget the futures that a client has dropped.

        Return the calls that must lose the holder `FUTURE`.
        """
        caller = release.caller
        calls = self._calls.get(caller, {})
        ids = calls.keys() - {*release.ids} if release.all_others else release.ids
        released = [calls.pop(id) for id in ids if id in calls]
        if not calls:
            self._forget(caller)
        elif release.all_others:
            self._after_goodbye.add(caller)
            self._unclaimed.pop(caller, None)
        return released

    def depart(self, caller: str) -> list[Call]:
        return [] if caller in self._after_goodbye else self._forget(caller)

    def expire(self, now: float) -> list[Call]:
        silent = [caller for caller, at in self._heard_at.items() if now - at >= FUTURES_S]
        released = [call for caller in silent for call in self._forget(caller)]
        for caller in [caller for caller, (until, _) in self._unclaimed.items() if now >= until]:
            released += self.release(pb.Release(caller=caller, ids=sorted(self._unclaimed.pop(caller)[1])))
        return released

    def _forget(self, caller: str) -> list[Call]:
        self._heard_at.pop(caller, None)
        self._after_goodbye.discard(caller)
        self._unclaimed.pop(caller, None)
        return [*self._calls.pop(caller, {}).values()]
