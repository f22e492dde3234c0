"""Finds the values in the store that calls need: see `core/calls/holders.py`.

The needs follow from the table of calls, and are collected periodically. So no transition of a call pays for
them, and they need no records in the journal.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Call, Header, Holder
from ray_sched.core.calls.states import Ended
from ray_sched.core.catalog.registry import FUNCTIONS, is_private
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import is_blob
from ray_sched.wire.codec import parse


def needs_in(function: bytes) -> list[str]:
    """Return the store keys that a serialized function needs. That of a Cloudburst client needs none."""
    try:
        value = parse(cb.Value, function)
    except BadMessageError:
        return []
    return [*value.needs, FUNCTIONS + value.program] if value.program else value.needs[:]


def needs_of(header: Header) -> set[str]:
    """Return the store keys of the unnamed functions and shared values that calls with this header need."""
    fields = header.fields
    keys = {*fields.needs, *needs_in(fields.function)} if fields.function else {*fields.needs}
    if not (fields.function or header.is_dag) and is_private(header.name):
        keys.add(FUNCTIONS + header.name)
    if is_private(handler := header.options.on_failure.function):
        keys.add(FUNCTIONS + handler)
    return keys


def has_needs(call: Call, since: float) -> bool:
    """Return whether a call may still run, or has ended so lately that its nested calls may be unknown."""
    if not isinstance(call.state, Ended) or call.changed_at >= since:
        return True
    may_be_made_again = call.header.retries and is_blob(call.answer)
    return bool(may_be_made_again) or Holder.ROW in call.holders  # the row of a failed job takes over
