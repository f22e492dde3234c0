"""The messages that are encoded by hand are the same as protobuf's."""

from __future__ import annotations

import pickle

from hypothesis import given, settings
from hypothesis import strategies as st

from ray_sched.core.cloudburst.cloudburst_messages import SCHEDULE, CloudburstCall, split
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import accepted, delimited, varint
from tests.dags import dag
from tests.world.group import Group
from tests.world.world import START

TEXT = st.text(max_size=20) | st.just("x" * 2000)  # the length takes one byte, or two
BODIES = st.binary(max_size=20) | st.builds(
    lambda key: pickle.dumps(CloudburstReference(key), protocol=4), st.text(max_size=5)
)
ARGUMENTS = st.lists(st.builds(cb.Value, body=BODIES, type=st.sampled_from([cb.DEFAULT, cb.STRING]))).map(
    lambda values: cb.Arguments(values=values)
)
FUNCTIONS = ["f", "gé", "h" * 200]
CHAIN = dag("dag", "->".join(FUNCTIONS))


def sent(call: CloudburstCall) -> list[tuple[str, bytes]]:
    """Return the ports and the messages that a Cloudburst executor gets for a call with the id "the-id"."""
    group = Group(0, CHAIN)
    group.cloudburst(7, *FUNCTIONS)
    header, arguments = split(type(call).FromString(body := call.SerializeToString()), body)
    group.submit(header, "the-id", given=arguments)
    return [(port, message) for _, port, message in group.effects.to_cloudburst]


@settings(max_examples=40)
@given(
    arguments=st.dictionaries(st.sampled_from([*FUNCTIONS, "not of this DAG"]), ARGUMENTS),
    texts=st.tuples(TEXT, TEXT, TEXT),
    consistency=st.sampled_from([cb.NORMAL, cb.SINGLE, cb.MULTI]),
    continuation=st.none() | st.builds(cb.Continuation, name=TEXT, result=st.binary(max_size=9)),
)
def test_a_schedule(
    arguments: dict[str, cb.Arguments],
    texts: tuple[str, str, str],
    consistency: cb.ConsistencyType,
    continuation: cb.Continuation | None,
) -> None:
    address, output_key, client_id = texts
    call = cb.DagCall(
        name="dag",
        function_args=arguments,
        response_address=address,
        output_key=output_key,
        client_id=client_id,
        consistency=consistency,
        continuation=continuation,
    )
    # With a field that this version does not know.
    received = cb.DagCall.FromString(call.SerializeToString() + delimited(15, b"unknown"))
    schedules = [cb.DagSchedule.FromString(body) for port, body in sent(received) if port == SCHEDULE]
    assert len(schedules) == len(FUNCTIONS)
    for number, schedule in enumerate(schedules):
        assert schedule == cb.DagSchedule(
            id="the-id",
            dag=CHAIN,
            target_function=FUNCTIONS[number],
            consistency=consistency,
            triggers=[FUNCTIONS[number - 1] if number else "BEGIN"],
            locations=dict.fromkeys(FUNCTIONS, "10.0.0.1:7"),
            arguments={name: given for name, given in arguments.items() if name in FUNCTIONS},
            response_address=address,
            output_key=output_key,
            client_id=client_id,
            start_time=START,
            continuation=continuation or cb.Continuation(),
        )
        assert schedule.HasField("continuation")


@settings(max_examples=40)
@given(
    st.builds(
        cb.FunctionCall,
        name=TEXT.filter(bool),
        request_id=st.integers(0, 2**32 - 1),
        arguments=ARGUMENTS,
        response_key=TEXT,
        consistency=st.sampled_from([cb.NORMAL, cb.MULTI]),
        locations=st.lists(TEXT, max_size=2),
        source_hint=st.sampled_from([cb.CLIENT, cb.STORAGE]),
    )
)
def test_a_one_shot_call(call: cb.FunctionCall) -> None:
    ((_, body),) = sent(call)
    call.response_key = call.response_key or "the-id"
    if call.source_hint != cb.STORAGE or not call.locations:  # each means nothing without the other
        call.ClearField("source_hint")
        call.ClearField("locations")
    received = cb.FunctionCall.FromString(body)
    received.arguments.SetInParent()
    assert received == call


@given(TEXT)
def test_the_reply_to_a_call(response_id: str) -> None:
    reply = cb.GenericResponse(success=True, response_id=response_id)
    assert accepted(response_id) == reply.SerializeToString()


@given(st.integers(1, 15), st.integers(0, 40_000))
def test_a_field(field: int, length: int) -> None:
    """A length has seven bits in each byte, the lowest first, and one bit that says that more follow."""
    encoded = delimited(field, b"x" * length)
    assert encoded[0] == field * 8 + 2
    header = encoded[1 : len(encoded) - length]
    assert header == varint(length)
    assert sum((byte & 0x7F) << 7 * n for n, byte in enumerate(header)) == length
    assert [byte >= 0x80 for byte in header] == [True] * (len(header) - 1) + [False]
