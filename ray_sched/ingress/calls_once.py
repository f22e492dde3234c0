"""How do calls with a `key` run only once?

The Ingress remembers the key of each such call (the field `once`) for an hour. The first call with a key
runs, and its result is stored in the key-value store. Further calls with the same function and key do not
run: their callers read that result. A client that repeats a lost call counts up `attempt`, and then the call
runs again. The key of a cancelled call is free again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from typing import Final, NamedTuple

from ray_sched.core.calls.destination import ONCE
from ray_sched.core.calls.dispatch import Dispatcher
from ray_sched.core.calls.programs import first_id, is_program, program_of
from ray_sched.core.catalog.registry import GENERATED_MARK
from ray_sched.errors import BadMessageError, QueueFullError
from ray_sched.ingress.executor_sender import ExecutorSender
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.answer_forms import will_be_at
from ray_sched.wire.codec import accepted

REMEMBERED_S: Final = 3600.0
MAX_REMEMBERED: Final = 1_000_000
MAY_DIFFER: Final = (
    "attempt", "client_id", "depth", "function_args", "id", "name", "output_key", "priority", "reply_to",
    "response_address", "time_limit_ms", "traceparent", "prints",
)  # fmt: skip
"""Fields in which two calls of a DAG with the same key may differ."""


class KeyedCall(NamedTuple):
    id: str
    """Of the call that runs."""
    arguments: bytes
    """Their hash."""
    result_key: str
    attempt: int
    at: float


class CallsOnce:
    def __init__(self, dispatcher: Dispatcher, out: ExecutorSender) -> None:
        self._dispatcher = dispatcher
        self._out = out
        self._calls: dict[tuple[str, str], KeyedCall] = {}
        """By function or DAG, or what it does, and the caller's key; the oldest first."""
        self._identities: dict[str, tuple[str, str]] = {}
        """The keys of these entries, by the first ids of the calls."""

    def begin(self, call: cb.FunctionCall | cb.DagCall, now: float) -> bytes | None:
        """Return the reply if the call already runs or ran. Otherwise return None, and set where its result
        goes.

        Raises BadMessageError if the key was used with other arguments, QueueFullError.
        """
        while self._calls and next(iter(self._calls.values())).at < now - REMEMBERED_S:
            self._forget(next(iter(self._calls)))
        arguments = _hash_arguments(call)
        known = self._calls.get(_identity(call))
        if known is not None:
            if known.arguments != arguments:
                raise BadMessageError(
                    f"a call of {call.name!r} with the key {call.once!r} had other arguments: use another key"
                )
            if call.attempt <= known.attempt:
                if call.reply_to:
                    self._out.push(call.reply_to, call.id.encode(), will_be_at(known.result_key))
                return accepted(known.result_key)
        if len(self._calls) >= MAX_REMEMBERED:
            raise QueueFullError(f"{MAX_REMEMBERED} keys of calls are remembered: try again later")
        result_key = ONCE + self._dispatcher.new_id()
        self.forget(call)  # so that the new entry is the last one
        self._calls[_identity(call)] = KeyedCall(call.id, arguments, result_key, call.attempt, now)
        self._identities[first_id(call.id)] = _identity(call)
        if isinstance(call, cb.FunctionCall):
            call.response_key, call.temporary = result_key, True
        else:
            call.output_key = result_key
        return None

    def ids(self, keys: Collection[str]) -> dict[str, str]:
        """Return the ids of the latest calls with these keys."""
        return {key: call.id for (_, key), call in self._calls.items() if key in keys}

    def forget(self, call: cb.FunctionCall | cb.DagCall) -> None:
        """The call was refused, so the next one with its key may run."""
        self._forget(_identity(call))

    def cancelled(self, id: str) -> None:
        """A call, or all calls of a program, were cancelled."""
        ids = (
            [call for call in self._identities if program_of(call) == id]
            if is_program(id)
            else [first_id(id)]
        )
        for identity in [self._identities[call] for call in ids if call in self._identities]:
            self._forget(identity)

    def _forget(self, identity: tuple[str, str]) -> None:
        known = self._calls.pop(identity, None)
        if known is not None:
            self._identities.pop(first_id(known.id), None)


def _identity(call: cb.FunctionCall | cb.DagCall) -> tuple[str, str]:
    title = call.name.partition(GENERATED_MARK)[0]
    return f"{title}{GENERATED_MARK}{call.meaning}" if call.meaning else call.name, call.once


def _hash_arguments(call: cb.FunctionCall | cb.DagCall) -> bytes:
    if isinstance(call, cb.FunctionCall):
        return _hash(call.arguments)
    compared = cb.DagCall()
    compared.CopyFrom(call)
    for field in MAY_DIFFER:
        compared.ClearField(field)
    given = sorted(
        # With a `meaning`, the names of the functions have hashes that depend on line numbers.
        (
            name.partition(GENERATED_MARK)[0] if call.meaning else name,
            _hash(each),
        )
        for name, each in call.function_args.items()
    )
    return hashlib.sha256(compared.SerializeToString(deterministic=True) + repr(given).encode()).digest()


def _hash(arguments: cb.Arguments) -> bytes:
    """Return the hash that the client has sent. Earlier versions send none."""
    return arguments.hash or hashlib.sha256(arguments.SerializeToString(deterministic=True)).digest()
