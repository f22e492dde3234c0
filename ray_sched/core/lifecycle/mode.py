"""The state of the group as a whole: whether jobs are persisted, it drains, or its store is unavailable.

A group *drains* when it shuts down gracefully: running calls get a grace period to finish. A drain has two
phases:

1. While a long call runs, the group serves short work. That does not delay the stop.
2. The last phase starts nothing new. It applies while only short calls run, and in the last `LAST_PHASE_S` of
   the grace period. If one of these calls turns out to be long, the group returns to the first phase.

| a function is | if | in the first phase |
| --- | --- | --- |
| short | it has finished a call, and none has taken `SHORT_S` | its calls and jobs start |
| long | a call has taken `SHORT_S`, and the latest calls were not quick | nothing starts |
| uncertain | otherwise | its calls start; its jobs start only early, because they can wait |
"""

from __future__ import annotations

import math
from typing import Final, Literal, NamedTuple

from ray_sched.config import Config
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.core.call_data import CallData
from ray_sched.core.calls.call import Call, Header, Holder
from ray_sched.core.catalog.known_functions import KnownFunctions
from ray_sched.core.executors.availability import LONG_US, RUN_TIMES_KEPT, Availability

STOPS: Final = "did not start before the group was stopped"
STORE_DELAY_S: Final = 5.0
"""A call that waits for the store looks again after this time."""
SHORT_S: Final = 5.0
LAST_PHASE_S: Final = 20.0
"""This is also the default grace period, which therefore has only the last phase."""
EARLY_SHARE: Final = 0.25
"""Jobs of uncertain functions start only in this first part of the grace period."""

Duration = Literal["short", "long", "uncertain"]


class DrainState(NamedTuple):
    """What the decisions of a drain depend on. When it changes, the waiting calls are checked again."""

    serves: bool = False
    """True in the first phase."""
    is_early: bool = False
    has_other_members: bool = False
    slow_functions: int = 0


class GroupMode:
    """Decides which calls may start. Only `Shutdown` and `Admission` change the flags."""

    def __init__(
        self, config: Config, data: CallData, executors: Availability, known: KnownFunctions
    ) -> None:
        self.is_durable: Final = bool(config.kvs.path)
        """True if jobs outlive the group."""
        self.is_joined: Final = bool(config.join)
        """True if the group has joined a primary. Its drain finishes the short calls that cannot move."""
        self.is_draining = False
        self.drain = DrainState()
        self.queue_sweeps = 0
        """How many drains and pauses are removing calls from the queue. Nothing is sent meanwhile."""
        self.is_store_stuck = False
        """True if the store was unavailable at the last heartbeat, and too many results waited for it."""
        self._executors = executors
        self._sessions = data.sessions
        self._plans = data.plans
        self._known = known
        self._slow = BoundedDict[str, None](RUN_TIMES_KEPT)
        """The functions of which a call has taken `SHORT_S`."""
        self._began_at = math.inf

    @property
    def is_serving(self) -> bool:
        """False in the last phase of a drain."""
        return not self.is_draining or self.drain.serves

    def waits_for_store(self, header: Header) -> bool:
        """Return whether a call must not start now, because its result would pile up with others."""
        return self.is_store_stuck and (header.is_stored or header.is_kept) and not header.is_step

    def may_start(self, header: Header) -> bool:
        """Return whether an accepted call may start. A durable job can wait, even if a function made it."""
        if not self.is_draining or header.is_step or self.serves(header):
            return True
        if self.is_joined and self._duration(header) != "long":
            return True
        return header.depth > 0 and not self.outlives_group(header)

    def outlives_group(self, header: Header) -> bool:
        return header.is_job and self.is_durable

    # --- the drain ---

    def note_slow_calls(self, now: float) -> bool:
        """Note the calls that have run for `SHORT_S`, and return whether there is one.

        Call this at each heartbeat. Executors report no run time above a second.
        """
        slow = {
            call.header.target for call in self._sessions.sent_calls() if now - call.changed_at >= SHORT_S
        }
        for target in slow:
            self._slow.update(dict.fromkeys(self._plans.functions_of(target)))
        return bool(slow)

    def update_drain(self, left_s: float, now: float, *, has_other_members: bool) -> None:
        """Begin the drain, or choose its next phase. `left_s` is the rest of the grace period."""
        self.is_draining = True
        self._began_at = min(self._began_at, now)
        if left_s <= LAST_PHASE_S or not self._may_take_long(now):
            self.drain = DrainState(has_other_members=has_other_members)
        else:
            passed_s = now - self._began_at
            is_early = passed_s <= EARLY_SHARE * (passed_s + left_s)
            self.drain = DrainState(True, is_early, has_other_members, len(self._slow))

    def _may_take_long(self, now: float) -> bool:
        if self.note_slow_calls(now):
            return True
        # Later calls do not count, because a steady stream of them would use up the grace period.
        earlier = (call for call in self._sessions.sent_calls() if call.changed_at <= self._began_at)
        return any(self._duration(call.header) != "short" for call in earlier)

    def serves(self, header: Header) -> bool:
        """Return whether calls with this header may start as short work."""
        if not self.drain.serves:
            return False
        duration = self._duration(header)
        if duration == "uncertain":
            return self.drain.is_early or not header.is_job
        return duration == "short"

    def _duration(self, header: Header) -> Duration:
        names = self._plans.functions_of(header.target)
        if any(name in self._slow and self._executors.usual_us(name) >= LONG_US for name in names):
            return "long"
        are_short = all(name in self._executors.run_us and name not in self._slow for name in names)
        return "short" if are_short else "uncertain"

    def sends_away(self, header: Header) -> bool:
        """Return whether new calls with this header should go to another member."""
        if not (self.drain.has_other_members and header.fields.may_move) or header.is_kept or header.is_ruled:
            return False
        return not any(map(self._known.is_deployed, self._plans.functions_of(header.target)))

    def returns(self, call: Call) -> bool:
        """Return whether a waiting call should go back to its client, who sends it to another member.

        It must leave nothing here: no attempt, no dependent call, and no error in the store.
        """
        header = call.header
        is_bound = call.failures or Holder.CALL in call.holders or Holder.FUTURE in call.holders
        return not (is_bound or header.is_step or header.is_stored) and self.sends_away(header)
