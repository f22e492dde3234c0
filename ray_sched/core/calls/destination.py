"""Where the result of a call goes, and the store keys of results and of large values."""

from __future__ import annotations

from typing import Final, NamedTuple

from ray_sched.wire import cloudburst_pb2 as cb

ONCE: Final = "ray_sched/once/"
"""Prefix of the store keys of results that several callers share."""

SHARED_VALUES: Final = "ray_sched/shared/"
"""Prefix of the store keys of `Client.share`. The program, a number and a hash follow, with slashes."""
NO_COPY: Final = "no-copy/"
"""Precedes the hash in the store key of a value that was shared with `copy=False`."""
GIVEN: Final = "ray_sched/given/"
"""Prefix of the store keys of large arguments."""
RESULTS: Final = "ray_sched/results/"
"""Prefix of the store keys at which the results of long calls are kept. The call's id follows.

An idempotency key may follow instead. Then the value is a link: `STORED` and the result's store key.
"""
SENT_WHOLE_BYTES: Final = 1 << 16
"""If a result is stored for its caller and is larger than this, the caller is sent only the store key."""
LONG_CALL_S: Final = 1.0
"""The results of calls that ran for this time or longer are kept."""


class Destination(NamedTuple):
    """The caller's address, or a store key if the caller gave no address."""

    call_id: str
    address: str
    """A ZeroMQ address for the result alone, as callers of Cloudburst expect it."""
    key: str
    """The result's store key. It is the call's id if the caller has chosen none."""
    causal: bool
    writer: str
    """The writer in the vector clock of a causal result."""
    speculative: bool
    """True if the call may have a result before all its functions are done: with MULTIEXEC or several sinks.
    """
    reply_to: str = ""
    """The ZeroMQ address at which a native client takes its `Answers`."""

    @classmethod
    def of_call(cls, call: cb.FunctionCall) -> Destination:
        return cls(call.response_key, "", call.response_key, call.consistency != cb.NORMAL, "base", False)

    @classmethod
    def of_result(cls, schedule: cb.DagSchedule) -> Destination:
        """Return where the sink sends the result if there is no continuation."""
        return cls(
            schedule.id,
            schedule.response_address,
            schedule.output_key or schedule.id,
            schedule.consistency != cb.NORMAL,
            schedule.client_id or "base",
            _is_speculative(schedule.dag),
        )

    @classmethod
    def of_error(cls, schedule: cb.DagSchedule) -> Destination:
        """Return where the caller waits: at the destination of the last continuation, or the call's own."""
        return cls.of_result(schedule).continued(schedule.continuation)

    def continued(self, continuation: cb.Continuation) -> Destination:
        """Return where the caller waits if the call has this continuation."""
        if not continuation.name:
            return self
        last = _last_call(continuation)
        if last.response_address:
            return self._replace(address=last.response_address)
        if last.output_key:
            return self._replace(address="", key=last.output_key)
        return self


def is_shared_without_copy(key: str) -> bool:
    """Return whether a store key is from `Client.share` with `copy=False`."""
    return key.startswith(SHARED_VALUES) and NO_COPY in key


def has_several_sinks(dag: cb.Dag) -> bool:
    """Return whether a DAG has several last functions. Each of them sends its result to the caller."""
    return len(dag.functions) - len({link.source for link in dag.connections}) > 1


def _is_speculative(dag: cb.Dag) -> bool:
    return has_several_sinks(dag) or any(function.type == cb.MULTIEXEC for function in dag.functions)


def _last_call(continuation: cb.Continuation) -> cb.DagCall:
    while continuation.call.continuation.name:
        continuation = continuation.call.continuation
    return continuation.call
