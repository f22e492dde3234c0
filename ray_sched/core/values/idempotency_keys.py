"""The index of idempotency keys: calls with the same function and key run once, and share the result.

An idempotency key belongs to its call while the call is open, and for `key_ttl_s` after its end. If
`key_ttl_s` is 0, the call has the key only while it waits for its first attempt. A key is free again at once
if the call was cancelled or could not run, for example because an input has failed.

This is an index of the table, so the keys outlive the Ingress. The rows of `core/jobs` let them outlive the
group. After an hour, only the row has the key of an ended call.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from ray_sched.core.calls.call import Call, Header, Holder, Target
from ray_sched.core.calls.states import RunsSteps, Sent
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import InvalidArgumentError, QueueFullError
from ray_sched.wire import answer_forms
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import advised, parse

if TYPE_CHECKING:  # clients import this module, too
    from ray_sched.core.values.holds import Holds

REMEMBERED_S: Final = 3600.0
"""The default of `key_ttl_s`.

It is also the longest time that an ended call stays in memory for its idempotency key.
"""
MAX_REMEMBERED: Final = 1_000_000


class CallKeys:
    """The calls that have idempotency keys. Each of them has the holder `KEY`."""

    def __init__(self, holds: Holds) -> None:
        self.may_be_newer: Callable[[Call, Target], bool] = lambda call, nested: False
        """See `KnownFunctions.may_be_newer`."""
        self._holds = holds
        self._calls: dict[tuple[str, str], Call] = {}
        """The calls by their `identity`: the function and the idempotency key."""
        self.latest: dict[str, Call] = {}
        """The latest call with each idempotency key, whatever its function."""
        self._ended: list[tuple[float, int, Call]] = []
        """A heap of the ended calls, by the times at which their idempotency keys expire."""
        self._serials = itertools.count()

    def holder(self, header: Header) -> Call | None:
        """Return the call that has a header's idempotency key.

        Raises BadMessageError if that call had other arguments or is of a newer release, and QueueFullError
        if there are too many keys. Raises UnknownInputError if the caller has to send the call in another
        form: see `client/calls/idempotency_keys.py`.
        """
        call = self.holder_of_key(header)
        if call is None and len(self._calls) >= MAX_REMEMBERED:
            raise QueueFullError(
                f"the limit of {MAX_REMEMBERED} idempotency keys is reached: try again later"
            )
        if call is not None:
            if self.may_be_newer(call, header.target):
                raise InvalidArgumentError(
                    f"a call of {header.name!r} with the idempotency key {header.key!r} may belong to a "
                    "newer release than its caller: retry the caller, which then runs in the live release"
                )
            _compare(call, header)
        return call

    def shared_with(self, header: Header) -> Call | None:
        """Return the call with a header's idempotency key; None if it is known that `holder` refuses."""
        call = self.holder_of_key(header)
        if call is None or self.may_be_newer(call, header.target):
            return None
        return None if _have_other_arguments(call.header, header) else call

    def add(self, call: Call, now: float) -> None:
        """Give a call its idempotency key. If another call has the key, that call loses it."""
        if (before := self._calls.get(identity(call.header))) is not None:
            self.remove(before, now)
        self._add(call)

    def restore(self, call: Call) -> None:
        """Give a restored call its idempotency key.

        A call that loses the key stays in the table, because its other holders are not restored yet.
        """
        if (before := self._calls.get(identity(call.header))) is not None:
            self._remove(before)
            before.remove_holder(Holder.KEY)
        self._add(call)

    def _add(self, call: Call) -> None:
        self._calls[identity(call.header)] = self.latest[call.header.key] = call
        call.add_holder(Holder.KEY)

    def holder_of_key(self, header: Header) -> Call | None:
        """Return the call that has a header's idempotency key, whatever its arguments."""
        call = self._calls.get(identity(header))
        return None if call is None or _is_freed_by_start(call) else call

    def has(self, call: Call) -> bool:
        return self.holder_of_key(call.header) is call

    def is_taken(self, header: Header) -> bool:
        return self.holder_of_key(header) is not None

    def on_ended(self, call: Call) -> None:
        if has_failed_with_input(call) or _is_freed_by_start(call):
            self.remove(call, call.changed_at)
        elif self.has(call):
            until = call.changed_at + min(ttl_s(call.header), REMEMBERED_S)
            heapq.heappush(self._ended, (until, next(self._serials), call))

    def remove(self, call: Call, now: float) -> None:
        """Free a call's idempotency key, if it has one."""
        if self._calls.get(identity(call.header)) is call:
            self._remove(call)
            self._holds.release([call], Holder.KEY, now)

    def _remove(self, call: Call) -> None:
        del self._calls[identity(call.header)]
        if self.latest.get(call.header.key) is call:
            del self.latest[call.header.key]

    def expire(self, now: float) -> None:
        """Free the idempotency keys whose time is over."""
        while self._ended and self._ended[0][0] < now:
            call = heapq.heappop(self._ended)[2]
            if call.is_over:  # otherwise its lost result is being made again
                self.remove(call, now)


def ttl_s(header: Header) -> float:
    """Return for how long a call keeps its idempotency key after its end."""
    return header.options.key_ttl_s if header.options.HasField("key_ttl_s") else REMEMBERED_S


def _is_freed_by_start(call: Call) -> bool:
    """Return whether a call with a `key_ttl_s` of 0 has started, and so has lost its idempotency key.

    A call that its executor returns has not started. It has its key again, unless another call has taken it.
    """
    if ttl_s(call.header):
        return False
    return bool(call.failures) or call.is_over or isinstance(call.state, (Sent, RunsSteps))


def other_arguments(header: Header) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"a call of {header.name!r} with the idempotency key {header.key!r} had different arguments: use "
        "another key"
    )


def are_compared_later(holder: Header, new: Header) -> bool:
    """Return whether two calls with one idempotency key have futures as arguments, which delays comparing."""
    return bool(holder.fields.future_places or new.fields.future_places)


def for_comparison(holder: Call) -> pb.KeyHolder | None:
    """Return what a later comparison needs; None if the call has only one hash of all its arguments."""
    fields = holder.header.fields
    if fields.hashes:
        return pb.KeyHolder(id=holder.id)
    hashes = [fields.plain_hashes[name] for name in sorted(fields.plain_hashes)]
    return pb.KeyHolder(id=holder.id, hashes=hashes) if hashes else None


def _have_other_arguments(holder: Header, new: Header) -> bool:
    first, second = holder.fields, new.fields
    return first.future_places == second.future_places and first.arguments_hash != second.arguments_hash


def _compare(holder: Call, new: Header) -> None:
    """Compare what is known of the arguments of two calls. The client of the new call compares the inputs."""
    if _have_other_arguments(holder.header, new):
        raise other_arguments(new)
    if not are_compared_later(holder.header, new):
        return
    needed = for_comparison(holder)
    if needed is not None and new.fields.hashes and new.fields.first_hashes[:] == needed.hashes[:]:
        return
    raise advised(
        f"a call of {new.name!r} with the idempotency key {new.key!r} had futures in different argument "
        "positions, so they cannot be compared: use another key",
        pb.Advice(holder=needed, needs_values=needed is None).SerializeToString(),
    )


def has_failed_with_input(call: Call) -> bool:
    if not call.inputs or call.has_succeeded or not answer_forms.is_result(call.result.answer):
        return False
    return names_input(parse(cb.Value, call.result.answer).error, call.id)


def names_input(error: cb.RemoteError, call_id: str) -> bool:
    """Return whether a call has failed because one of its inputs has. A DAG's own steps do not count."""
    return bool(error.input_id) and not error.input_id.startswith(f"{call_id}/")


def identity(header: Header) -> tuple[str, str]:
    """Return what identifies a call's function, and the call's idempotency key."""
    name = header.fields.first_name or header.name
    if fingerprint := header.fields.fingerprint:
        return f"{name.partition(GENERATED_MARK)[0]}{GENERATED_MARK}{fingerprint}", header.key
    return name, header.key
