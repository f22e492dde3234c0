"""Writes the messages that executors get for a call.

The fields that a DAG call adds are serialized once for all of its functions. Those that depend on the DAG
alone were serialized before (`core.catalog.dag_plans.Plan`).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from struct import Struct
from typing import Final

from ray_sched.core.catalog.dag_plans import Plan
from ray_sched.core.catalog.registry import SEVERAL, arguments_of
from ray_sched.core.placement.executor import Address, Executor
from ray_sched.core.placement.references import may_refer, references_of
from ray_sched.core.policies import Request
from ray_sched.errors import BadMessageError
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import FIXED_64, delimited, varint

MAX_CALL_BYTES = 2**30
"""Limit for all messages of one call. Each function's schedule contains all arguments."""

ID: Final = cb.DagSchedule.ID_FIELD_NUMBER
"""Also the number of a trigger's id."""
RESPONSE_ADDRESS: Final = cb.DagSchedule.RESPONSE_ADDRESS_FIELD_NUMBER
OUTPUT_KEY: Final = cb.DagSchedule.OUTPUT_KEY_FIELD_NUMBER
CLIENT_ID: Final = cb.DagSchedule.CLIENT_ID_FIELD_NUMBER
START_TIME: Final = Struct("<Bd").pack
START_TIME_TAG: Final = cb.DagSchedule.START_TIME_FIELD_NUMBER << 3 | FIXED_64
ARGUMENTS: Final = cb.DagSchedule.ARGUMENTS_FIELD_NUMBER
REPLY_TO: Final = cb.DagSchedule.REPLY_TO_FIELD_NUMBER
CONTINUATION: Final = cb.DagSchedule.CONTINUATION_FIELD_NUMBER
PRINTS_TAG: Final = varint(cb.DagSchedule.PRINTS_FIELD_NUMBER << 3)
NO_CONTINUATION: Final = delimited(CONTINUATION, b"")
"""Schedules of the original Cloudburst always have this field."""

CALL, SCHEDULE, TRIGGER = "call", "schedule", "trigger"
"""The kinds of message that a call sends, named as their ports in `Layout`."""
Sends = list[tuple[Executor, str, bytes]]
"""Executor, kind of message, and bytes, in the order in which they are sent."""
RESPONSE_KEY: Final = cb.FunctionCall.RESPONSE_KEY_FIELD_NUMBER
TEMPORARY: Final = cb.FunctionCall(temporary=True).SerializeToString()
NUMBER_TAG: Final = varint(cb.FunctionCall.NUMBER_FIELD_NUMBER << 3 | FIXED_64)
"""The fields `number` and `code` have the same numbers in a schedule."""
CODE_TAG: Final = varint(cb.FunctionCall.CODE_FIELD_NUMBER << 3 | FIXED_64)
WHOLE: Final = cb.DagSchedule(whole=True).SerializeToString()


class CallMessages:
    """`ingress` is a random number of 32 bits for each process. Executors report with it whose calls they
    count."""

    def __init__(self, ingress: int) -> None:
        self._ingress = ingress.to_bytes(4, "little")
        self._codes: dict[str, bytes] = {}
        """When each function was registered, as the field `code` of a call."""
        self._chain_codes: dict[str, bytes] = {}
        """The same, as the field `codes` of the schedule of a chain."""

    def set_code(self, function: str, registered_us: int) -> None:
        """A function was registered. Calls from now on run its new code."""
        self._codes[function] = CODE_TAG + registered_us.to_bytes(8, "little")
        self._chain_codes[function] = cb.DagSchedule(codes={function: registered_us}).SerializeToString()

    def one_shot(self, name: str, message: bytes, executor: Executor, number: int) -> Sends:
        """`number` counts the runs of the executor."""
        return [
            (
                executor,
                CALL,
                message + self._codes.get(name.removesuffix(SEVERAL), b"") + self._number(number),
            )
        ]

    def one_shots(self, name: str, messages: Sequence[bytes], numbers: Sequence[int]) -> list[bytes]:
        """As `one_shot`, for calls to one executor."""
        fields, ingress = self._codes.get(name.removesuffix(SEVERAL), b"") + NUMBER_TAG, self._ingress
        return [
            b"".join((message, fields, number.to_bytes(4, "little"), ingress))
            for message, number in zip(messages, numbers, strict=True)
        ]

    def chain(self, plan: Plan, fields: list[bytes], executor: Executor, number: int) -> Sends:
        fields += [self._chain_codes.get(name, b"") for name in plan.names]
        schedule = plan.schedules[plan.sources[0][0]]
        return [(executor, SCHEDULE, schedule + b"".join(fields) + WHOLE + self._number(number))]

    def branches(
        self, plan: Plan, fields: list[bytes], picked: Sequence[Executor], numbers: Sequence[int] = ()
    ) -> Sends:
        """Return a schedule for each function, and the first triggers. Original executors get no
        `numbers`."""
        for position, name in enumerate(plan.names):
            fields.append(_location(name, picked[position].address))
        common, sends = b"".join(fields), []
        for position, schedule in enumerate(plan.schedules):
            message = schedule + common
            if numbers:
                message += self._codes.get(plan.names[position], b"") + self._number(numbers[position])
            sends.append((picked[position], SCHEDULE, message))
        for position, trigger in plan.sources:
            sends.append((picked[position], TRIGGER, trigger + fields[0]))
        return sends

    def _number(self, number: int) -> bytes:
        return NUMBER_TAG + number.to_bytes(4, "little") + self._ingress


def with_temporary_key(message: bytes, key: str) -> bytes:
    return message + delimited(RESPONSE_KEY, key.encode()) + TEMPORARY


def for_original(message: bytes, key: str, executor: Executor) -> Sends:
    """Return a one-shot call for an original executor. It knows no place for a result but `response_key`."""
    message = message.removesuffix(TEMPORARY)
    if not cb.FunctionCall.FromString(message).response_key:
        message += delimited(RESPONSE_KEY, key.encode())
    return [(executor, CALL, message)]


@lru_cache(maxsize=50_000)
def _location(function: str, address: Address) -> bytes:
    entry = delimited(1, function.encode()) + delimited(2, "{}:{}".format(*address).encode())
    return delimited(cb.DagSchedule.LOCATIONS_FIELD_NUMBER, entry)


def common_fields(
    plan: Plan, call: cb.DagCall, call_id: str, unix_s: float
) -> tuple[list[bytes], dict[str, Request]]:
    """Return the fields, the id first, and a request for each function whose arguments refer to keys.
    Raises BadMessageError."""
    fields = [delimited(ID, call_id.encode()), START_TIME(START_TIME_TAG, unix_s)]
    if call.consistency or call.depth or call.time_limit_ms or call.once or call.as_json or call.traceparent:
        rare = cb.DagSchedule(
            consistency=call.consistency,
            depth=call.depth,
            time_limit_ms=call.time_limit_ms,
            once=call.once,
            as_json=call.as_json,
            traceparent=call.traceparent,
        )
        fields.append(rare.SerializeToString())
    if prints := call.prints:
        fields.append(PRINTS_TAG + varint(prints))
    if address := call.response_address:
        fields.append(delimited(RESPONSE_ADDRESS, address.encode()))
    if reply_to := call.reply_to:
        fields.append(delimited(REPLY_TO, reply_to.encode()))
    if output_key := call.output_key:
        fields.append(delimited(OUTPUT_KEY, output_key.encode()))
    if client := call.client_id:
        fields.append(delimited(CLIENT_ID, client.encode()))
    requests: dict[str, Request] = {}
    given = call.function_args
    if call.reply_to and not all(
        name in plan.names for name in given
    ):  # the original Cloudburst ignores them
        unknown = next(name for name in given if name not in plan.names)
        hint = f"give arguments for {', '.join(plan.names)}"
        if arguments_of(plan.name) in plan.names:
            hint = "it was written as a Python function, so give its arguments as a list"
        raise BadMessageError(f"DAG {plan.name!r} has no function {unknown!r}: {hint}")
    left = len(given)
    if left:  # protobuf's map is slow, also if it is empty
        for function in plan.functions:
            if function.name in given:
                arguments = given[function.name]
                serialized = arguments.SerializeToString()
                if may_refer(serialized):
                    requests[function.name] = Request(function.name, references_of(arguments.values))
                fields.append(delimited(ARGUMENTS, function.key + delimited(2, serialized)))
                left -= 1
                if not left:
                    break
    if call.HasField("continuation"):
        fields.append(delimited(CONTINUATION, call.continuation.SerializeToString()))
    else:
        fields.append(NO_CONTINUATION)
    size = sum(map(len, fields))
    if size * len(plan.names) > MAX_CALL_BYTES:
        raise BadMessageError(
            f"a call with {size} bytes, sent to {len(plan.names)} functions each, is too large: "
            f"the limit is {MAX_CALL_BYTES} in all; put large arguments into the key-value store"
        )
    return fields, requests
