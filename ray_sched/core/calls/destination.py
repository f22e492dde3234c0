"""Where the result of a call goes."""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.wire import cloudburst_pb2 as cb

ONCE: Final = "ray_sched/once/"
"""Prefix of the keys of results that several callers share."""

SHARED_VALUES: Final = "ray_sched/shared/"
"""Prefix of the keys of `Client.share`. Then come the program, a number and a hash, with slashes between
them. Removing a key that ends with a slash removes all below it. Any write renews a key's time to live."""
RESULTS: Final = "ray_sched/results/"
"""Prefix of the keys at which the results of long calls are kept, by the call's first id. For a call with a
`key`, its first id and that key lead to the result: there is `STORED` and the result's key."""

Plain = tuple[str, str, str, bool, str, bool, str]
"""The fields of a `Destination`. Each call logs one, and making a plain tuple takes a tenth of the time."""


class Destination(NamedTuple):
    """The caller's address, or a key of the key-value store if it gave none."""

    call_id: str
    address: str
    """A ZeroMQ address for the result alone, as callers of the original Cloudburst expect it."""
    key: str
    """The call's id if the caller gave no key."""
    causal: bool
    writer: str
    """The writer in the vector clock of a causal result."""
    speculative: bool
    """Whether the call may have a result before all of its functions are done, as with MULTIEXEC or several
    sinks."""
    reply_to: str = ""
    """A ZeroMQ address for a reply with the call's id (see `wire/answer_forms.py`)."""

    @property
    def is_stored(self) -> bool:
        return not self.address and (not self.reply_to or self.key != self.call_id)

    def plain(self) -> Plain:
        return tuple(self)  # type: ignore[return-value]

    @classmethod
    def of_call(cls, call: cb.FunctionCall, response_id: str = "") -> Destination:
        """Return the response key of a one-shot call, or `response_id` if the caller gave none."""
        return tuple.__new__(cls, of_one_shot(call, response_id))

    @classmethod
    def of_result(cls, schedule: cb.DagSchedule) -> Destination:
        """Return where the sink sends the result if there is no continuation."""
        return cls(
            schedule.id,
            schedule.response_address,
            schedule.output_key or schedule.id,
            schedule.consistency != cb.NORMAL,
            schedule.client_id or "base",
            not schedule.whole and _is_speculative(schedule.dag),
            schedule.reply_to,
        )

    @classmethod
    def of_error(cls, schedule: cb.DagSchedule) -> Destination:
        """Return where the caller waits: at the destination of the last continuation, or the call's own."""
        return cls.of_result(schedule)._continued(schedule.continuation)

    @classmethod
    def of_dag_call(cls, call: cb.DagCall, response_id: str) -> Destination:
        """Return the same as `of_error` for the client's call and the id in the reply to it."""
        return cls(*without_continuation(call, response_id))._continued(call.continuation)

    @classmethod
    def of_continuation(cls, continuation: cb.Continuation) -> Destination:
        """Return where the caller of a continuation waits for the result."""
        last = _last_call(continuation)
        return cls(
            continuation.id,
            last.response_address,
            last.output_key or continuation.id,
            last.consistency != cb.NORMAL,
            last.client_id or "base",
            False,
            last.reply_to,
        )

    def _continued(self, continuation: cb.Continuation) -> Destination:
        if not continuation.name:
            return self
        last = _last_call(continuation)
        if last.reply_to:
            return self._replace(address="", key=last.output_key or self.call_id, reply_to=last.reply_to)
        if last.response_address:
            return self._replace(address=last.response_address)
        if last.output_key:
            return self._replace(address="", key=last.output_key)
        return self


def of_one_shot(call: cb.FunctionCall, response_id: str) -> Plain:
    id = call.id
    key = call.response_key or id or response_id
    return id or key, "", key, call.consistency != cb.NORMAL, "base", False, call.reply_to


def without_continuation(call: cb.DagCall, response_id: str) -> Plain:
    """Return the fields of `Destination.of_dag_call` for a call without a continuation."""
    return (
        call.id or response_id,
        call.response_address,
        response_id,
        call.consistency != cb.NORMAL,
        call.client_id or "base",
        False,
        call.reply_to,
    )


def has_several_sinks(dag: cb.Dag) -> bool:
    """Return whether several functions are the last ones. Each of them sends its result to the caller."""
    return len(dag.functions) - len({link.source for link in dag.connections}) > 1


def _is_speculative(dag: cb.Dag) -> bool:
    return has_several_sinks(dag) or any(function.type == cb.MULTIEXEC for function in dag.functions)


def _last_call(continuation: cb.Continuation) -> cb.DagCall:
    while continuation.call.continuation.name:
        continuation = continuation.call.continuation
    return continuation.call
