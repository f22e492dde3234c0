"""Converts between calls and the messages of the Cloudburst protocol.

Cloudburst clients send a `FunctionCall` or a `DagCall`. Cloudburst schedulers take these from a native
client. Cloudburst executors take a `FunctionCall`, or the schedules and triggers of a DAG.

In the Cloudburst protocol, a *schedule* announces one function of a DAG call to its executor, and a *trigger*
brings the result of a preceding function.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from struct import Struct
from typing import Any, Final

from ray_sched.core.calls.call import MAX_CACHED_BYTES, Header, header_of
from ray_sched.core.calls.effects import Sends
from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.executors.executor import Address, Executor
from ray_sched.errors import BadMessageError
from ray_sched.serialization.numpy_pickles import for_numpy_1
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import FIXED_64, delimited

CALL, SCHEDULE, TRIGGER = "call", "schedule", "trigger"
"""The ports of an executor that get calls, by their names in `Layout`."""
MAX_CALL_BYTES = 2**30
"""Limit for all schedules of one call. Each of them contains all arguments."""

_ID: Final = cb.DagSchedule.ID_FIELD_NUMBER
"""The field number of `id`, in both `DagSchedule` and `DagTrigger`."""
_ARGUMENTS: Final = cb.DagSchedule.ARGUMENTS_FIELD_NUMBER
_START_TIME: Final = Struct("<Bd").pack
_START_TIME_TAG: Final = cb.DagSchedule.START_TIME_FIELD_NUMBER << 3 | FIXED_64

CloudburstCall = cb.FunctionCall | cb.DagCall

# --- from the Cloudburst protocol ---


def split(call: CloudburstCall, body: bytes = b"") -> tuple[Header, bytes]:
    """Return the header and the arguments of a call, and leave no arguments in it.

    `body` is the serialized call, if the caller has it.
    """
    if isinstance(call, cb.DagCall):
        is_dag, arguments = True, body or call.SerializeToString()
        call.ClearField("function_args")
    else:
        is_dag, arguments = False, call.arguments.SerializeToString()
        call.ClearField("arguments")
    rest = call.SerializeToString()
    convert = _cached_header if len(rest) <= MAX_CACHED_BYTES else _header
    return convert(is_dag, rest), arguments


def _header(is_dag: bool, rest: bytes) -> Header:
    call: Any = (cb.DagCall if is_dag else cb.FunctionCall).FromString(rest)
    header = pb.CallHeader(name=call.name, is_dag=is_dag, consistency=call.consistency, depth=call.depth)
    if is_dag:
        _set_destination(header, call)
        header.executor_may_store = True
    else:
        header.result_key, header.request_id = call.response_key, call.request_id
        header.locations.extend(call.locations if call.source_hint == cb.STORAGE else ())
    return Header(header.SerializeToString())


_cached_header: Final = lru_cache(maxsize=1024)(_header)


def _set_destination(header: pb.CallHeader, call: cb.DagCall) -> None:
    header.response_address, header.result_key = call.response_address, call.output_key
    header.client_id, header.consistency = call.client_id, call.consistency
    header.ClearField("continuation")
    if call.HasField("continuation"):
        header.continuation.CopyFrom(call.continuation)


def continued(
    before: Header | None, continuation: cb.Continuation, result: cb.Value, plan: Plan | None
) -> tuple[Header, bytes]:
    """Return the header and the arguments of a *continuation*: a DAG call that follows another call.

    The result is a further argument of its first functions. `before` is the header of the other call, if this
    scheduler has it.
    """
    call = cb.DagCall()
    call.CopyFrom(continuation.call)
    call.name = continuation.name
    for position, _ in plan.sources if plan else ():
        assert plan is not None
        call.function_args[plan.names[position]].values.append(result)
    if before is None:
        return split(call)
    header = pb.CallHeader.FromString(before.raw)
    if before.key:
        header.first_name = header.first_name or header.name
    header.name = call.name
    header.may_move = False  # its first DAG has run
    _set_destination(header, call)
    return header_of(header.SerializeToString()), cb.DagCall(
        function_args=call.function_args
    ).SerializeToString()


# --- to the Cloudburst protocol ---


def rename_arrays(arguments: cb.Arguments) -> None:
    """Let NumPy 1 load the arrays in arguments of a native client."""
    for value in arguments.values:
        if value.type == cb.DEFAULT:
            value.body = for_numpy_1(value.body)


def function_call(header: Header, key: str, arguments: bytes) -> bytes:
    """Return a `FunctionCall` whose result is stored at this key."""
    return b"".join(
        (
            _call_fields(header),
            delimited(cb.FunctionCall.ARGUMENTS_FIELD_NUMBER, arguments) if arguments else b"",
            delimited(cb.FunctionCall.RESPONSE_KEY_FIELD_NUMBER, key.encode()),
        )
    )


@lru_cache(maxsize=256)
def _call_fields(header: Header) -> bytes:
    fields = header.fields
    return cb.FunctionCall(
        name=fields.name, request_id=fields.request_id, consistency=fields.consistency, depth=fields.depth,
        locations=fields.locations, source_hint=cb.STORAGE if fields.locations else cb.CLIENT,
    ).SerializeToString()  # fmt: skip


def dag_call(header: Header, key: str, arguments: bytes) -> bytes:
    """Return a `DagCall` whose result is stored at this key, also that of its continuations."""
    fields = header.fields
    call = first = cb.DagCall(
        name=fields.name, consistency=fields.consistency, client_id=fields.client_id, depth=fields.depth,
        output_key=key, continuation=fields.continuation if header.is_continued else None,
    )  # fmt: skip
    while call.continuation.name:
        call = call.continuation.call
        call.output_key = key
    return arguments + first.SerializeToString()


class DagMessages:
    """Builds the schedules and the first triggers for the calls with one header on the same executors."""

    def __init__(self, plan: Plan, header: Header, picked: Sequence[Executor]) -> None:
        self._header = header
        self._names_key = header.is_kept and not header.to.key
        places = map(_location, plan.names, [executor.address for executor in picked])
        self._common = b"".join((_schedule_fields(header), *places))
        self._schedules = [*zip(picked, [function.schedule for function in plan.functions], strict=True)]
        self._triggers = [(picked[position], trigger) for position, trigger in plan.sources]
        self._keys = {function.name: function.key for function in plan.functions}
        self._max_bytes = MAX_CALL_BYTES // len(picked)

    def add(self, sends: Sends, id: str, given: Mapping[str, cb.Arguments], unix_s: float) -> None:
        """Add the messages of one call. Raises BadMessageError, and has then added none."""
        id_field = delimited(_ID, id.encode())
        fields = [id_field, _START_TIME(_START_TIME_TAG, unix_s), self._common]
        if self._names_key:
            fields.append(delimited(cb.DagSchedule.OUTPUT_KEY_FIELD_NUMBER, self._header.key_of(id).encode()))
        for name, arguments in given.items():
            if name in self._keys:
                entry = self._keys[name] + delimited(2, arguments.SerializeToString())
                fields.append(delimited(_ARGUMENTS, entry))
        own = b"".join(fields)
        if len(own) > self._max_bytes:
            raise BadMessageError(
                f"a call with {len(own)} bytes, sent to {len(self._schedules)} functions each, is too large: "
                f"the limit is {MAX_CALL_BYTES} in all; put large arguments into the key-value store"
            )
        for executor, schedule in self._schedules:
            sends.append((executor, SCHEDULE, schedule + own))
        for executor, trigger in self._triggers:
            sends.append((executor, TRIGGER, trigger + id_field))


@lru_cache(maxsize=256)
def _schedule_fields(header: Header) -> bytes:
    """Return the serialized `DagSchedule` fields that come from a call's header.

    `continuation` is included even if it is empty, as Cloudburst does.
    """
    fields = header.fields
    schedule = cb.DagSchedule(
        consistency=fields.consistency,
        response_address=fields.response_address,
        output_key=fields.result_key,
        client_id=fields.client_id,
        depth=fields.depth,
    )
    continuation = delimited(
        cb.DagSchedule.CONTINUATION_FIELD_NUMBER, fields.continuation.SerializeToString()
    )
    return schedule.SerializeToString() + continuation


@lru_cache(maxsize=50_000)
def _location(function: str, address: Address) -> bytes:
    entry = delimited(1, function.encode()) + delimited(2, "{}:{}".format(*address).encode())
    return delimited(cb.DagSchedule.LOCATIONS_FIELD_NUMBER, entry)
