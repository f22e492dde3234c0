"""Accepts new calls: refuses each, joins it to the call with its idempotency key, or adds it to the table.

The checks come in this order:

1. A call whose id is in the table was sent twice, and is ignored.
2. `validation.py` refuses a call that can never run.
3. A call joins the call with its idempotency key (`amendments.py`). That adds no work, so it is possible even
   while the queue is full or the group stops.
4. `queue_limits.py` refuses a call that may not wait.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from ray_sched.core.calls.call import CallerId, Header
from ray_sched.core.calls.table import CallTable
from ray_sched.core.lifecycle.admission import Admission
from ray_sched.core.lifecycle.amendments import Amendments
from ray_sched.core.lifecycle.mode import STOPS, GroupMode
from ray_sched.core.lifecycle.queue_entry import Refusals
from ray_sched.core.lifecycle.queue_limits import QueueLimits
from ray_sched.core.lifecycle.validation import Validation
from ray_sched.core.values.arguments import GivenValues
from ray_sched.core.values.idempotency_keys import CallKeys
from ray_sched.errors import (
    NoResourcesError,
    RaySchedError,
    StoppingError,
)


class Acceptance:
    def __init__(
        self,
        mode: GroupMode,
        table: CallTable,
        keys: CallKeys,
        given: GivenValues,
        validation: Validation,
        limits: QueueLimits,
        amendments: Amendments,
        admission: Admission,
    ) -> None:
        self._mode = mode
        self._table = table
        self._keys = keys
        self._given = given
        self._validation = validation
        self._limits = limits
        self._amendments = amendments
        self._admission = admission

    def submit(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        inputs: Sequence[Sequence[str]],
    ) -> Refusals:
        """Accept calls, and return the refused ones. See `CallOwner.submit`."""
        known = self._table.calls
        try:
            self._validation.check(header, now)
        except RaySchedError as error:
            return [(id, error) for id in ids if id not in known]
        if not header.key and not inputs and known.keys().isdisjoint(ids):
            return self._submit_batch(header, ids, arguments, now, turn, may_send=True)
        # One at a time, because a call may join an earlier one of this message, or need its result.
        refusals: Refusals = []
        for id, own, needed in zip(ids, arguments, inputs or [()] * len(ids), strict=True):
            if id not in known:
                refusals += self._submit_one(header, id, own, tuple(needed), now, turn)
        return refusals

    def _submit_one(
        self, header: Header, id: str, arguments: bytes, inputs: tuple[str, ...], now: float, turn: CallerId
    ) -> Refusals:
        try:
            if header.key and self._amendments.join(header, id, arguments, now):
                return []
            if not inputs:
                return self._submit_batch(header, [id], [arguments], now, turn, may_send=False)
            if self._mode.is_draining and self._mode.drain.sends_away(header):
                raise StoppingError(f"{header.name!r} {STOPS}")
            self._validation.check_inputs(header, inputs, now)
            is_held = not all(self._table.calls[name].is_over for name in inputs)
            if not self._limits.fitting(header, [arguments], now, is_held=is_held):
                return [(id, self._limits.error(header, 0))]
            return self._add(header, [id], [arguments], now, turn, may_send=False, inputs=inputs)
        except RaySchedError as error:
            return [(id, error)]

    def _submit_batch(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        *,
        may_send: bool,
    ) -> Refusals:
        """Accept new calls without inputs. For `may_send` see `Dispatcher.place`."""
        if self._mode.is_draining:
            if (refusal := self._refusal_of_drain(header)) is not None:
                return [(id, refusal) for id in ids]
            may_send = False
        if (fitting := self._limits.fitting(header, arguments, now, is_held=False)) < len(ids):
            refusals: Refusals = [*zip(ids[fitting:], itertools.repeat(self._limits.error(header, fitting)))]
            if fitting:
                refusals += self._add(
                    header, ids[:fitting], arguments[:fitting], now, turn, may_send=may_send
                )
            return refusals
        return self._add(header, ids, arguments, now, turn, may_send=may_send) if ids else []

    def _refusal_of_drain(self, header: Header) -> NoResourcesError | None:
        if self._mode.drain.sends_away(header):
            return StoppingError(f"{header.name!r} {STOPS}")
        # A job can wait for the next start, and a running call waits for a nested one.
        if header.is_job or header.depth or self._mode.drain.serves(header):
            return None
        return NoResourcesError(f"{header.name!r} {STOPS}")

    def _add(
        self,
        header: Header,
        ids: list[str],
        arguments: list[bytes],
        now: float,
        turn: CallerId,
        *,
        may_send: bool,
        inputs: tuple[str, ...] = (),
    ) -> Refusals:
        """Add new calls to the table, and admit them. A call with inputs or a key comes alone."""
        calls = self._table.add(header, ids, arguments, now, turn)
        if header.has_files or inputs:
            self._given.follow_table(now)
        if inputs:
            self._table.set_inputs(calls, [inputs], now)
        if header.key:
            self._keys.add(calls[0], now)
        if refusals := self._admission.admit_new(calls, now, may_send=may_send):
            self._keys.remove(calls[0], now)
        return refusals
