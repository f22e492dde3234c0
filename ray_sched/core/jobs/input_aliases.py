"""Resolves the futures among a new call's arguments (its *inputs*) to the ids of calls.

A call that was deduplicated by its idempotency key does not exist under its own id. Its future has an
`InputAlias` (calls.proto), which resolves to the earlier call with that key if both have equal arguments. If
these arguments contain futures, the Ingress cannot compare them. It refuses the new call, and asks the client
to compare.
"""

from __future__ import annotations

from ray_sched.core.calls.call import Header, header_of
from ray_sched.core.jobs.ledger import Ledger
from ray_sched.core.values import idempotency_keys
from ray_sched.errors import RaySchedError, UnknownInputError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.codec import advised


class NamedInputs:
    """The resolved inputs of one call. Loads them from SQLite if necessary. Raises BadMessageError."""

    def __init__(self, ledger: Ledger, given: pb.InputIds, now: float) -> None:
        self._ledger = ledger
        self._advice = pb.Advice()
        self._ids = {name: name for name in given.ids}
        for alias in given.aliases:
            if alias.name in self._ids:
                self._ids[alias.name] = self._id_of(alias, now)

    @property
    def ids(self) -> list[str]:
        return [*dict.fromkeys(self._ids.values())]

    def noted_in(self, header: Header) -> Header:
        """Return the call's header, with a mapping from input names to call ids if any of them differ."""
        if all(name == id for name, id in self._ids.items()):
            return header
        fields = pb.CallHeader.FromString(header.raw)
        fields.input_ids.update(self._ids)
        return header_of(fields.SerializeToString(deterministic=True))

    def explained(self, error: RaySchedError) -> RaySchedError:
        """Return `error`, extended by the list of inputs whose arguments the client has to compare."""
        if isinstance(error, UnknownInputError) and not error.advice and self._advice.to_compare:
            return advised(str(error), self._advice.SerializeToString())
        return error

    def _id_of(self, alias: pb.InputAlias, now: float) -> str:
        """Return the id of the call that an alias stands for; `alias.id` if there is no such call."""
        ledger = self._ledger
        if not alias.header:
            found = ledger.find(alias.id, now)
            return alias.id if found is None else found.id
        if ledger.recall_id(alias.id, now) is not None:
            return alias.id
        joined = Header(alias.header)
        if alias.joined:
            holder = ledger.recall_id(alias.joined, now)
        else:
            ledger.prepare(joined, [], now)
            holder = ledger.owner.results.keys.shared_with(joined)
        if holder is None:
            return alias.id
        if not idempotency_keys.are_compared_later(holder.header, joined):
            return holder.id
        if (needed := idempotency_keys.for_comparison(holder)) is not None:
            self._advice.to_compare[alias.name].CopyFrom(needed)
        return alias.id
