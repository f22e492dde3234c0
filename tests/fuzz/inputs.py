"""What may arrive from a network: noise, damaged messages, and valid messages with absurd content.

An input is a sequence of messages, each a port and its frames.
"""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from hypothesis import strategies as st

from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import dumps, to_value
from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2, message_types, ports, shared_pb2
from ray_sched.wire.codec import WANTS_REASON

Input = list[tuple[int, list[bytes]]]

VECTORS: Final = json.loads((Path(__file__).parents[1] / "wire" / "vectors.json").read_text())["messages"]
REAL: Final = [bytes.fromhex(vector["hex"]) for vector in VECTORS]
KIND: Final[dict[int, type[Message]]] = {
    ports.FUNCTION_CREATE: cb.Function,
    ports.FUNCTION_CALL: cb.FunctionCall,
    ports.DAG_CREATE: cb.Dag,
    ports.DAG_CALL: cb.DagCall,
    ports.CALL_QUEUE: cb.FunctionCall,
    ports.STATUS: internal_pb2.ThreadStatus,
    ports.SCHEDULER_UPDATE: internal_pb2.SchedulerStatus,
    ports.PIN_ACCEPT: cb.GenericResponse,
    ports.CONTINUATION: cb.Continuation,
    ports.KVS_ROUTING: anna.KeyAddressRequest,
    ports.KVS_STORAGE: anna.KeyRequest,
    ports.CLASSIC.pin: internal_pb2.PinFunction,
    ports.CLASSIC.call: cb.FunctionCall,
    ports.CLASSIC.schedule: cb.DagSchedule,
    ports.CLASSIC.trigger: cb.DagTrigger,
}
"""The messages that a port takes; other ports take text."""
_BOTH: Final = {message_types.CANCELLATION: pb.Cancellation, message_types.CREDIT: pb.Credit}
TYPED: Final[dict[int, dict[bytes, type[Message]]]] = {
    ports.FUNCTION_CALL: {
        message_types.SUBMIT: pb.Submit,
        message_types.CONFIRMATION: pb.Confirmation,
        message_types.LOOKUP: pb.Lookup,
        **_BOTH,
    },
    ports.CLASSIC.call: {message_types.RUN: pb.Run, message_types.RECALL: pb.Recall, **_BOTH},
}
"""Our own messages that a port takes, by their types."""
SESSION: Final = 0x5E55_1000_5E55_1000
"""A target replaces it by the session of its executor."""
KINDS: Final = sorted(
    {
        *KIND.values(),
        pb.Submit,
        pb.Run,
        pb.Answers,
        cb.Value,
        shared_pb2.StringSet,
        anna.KeyResponse,
        anna.KeyAddressResponse,
    },
    key=lambda kind: kind.DESCRIPTOR.name,
)

MEGABYTE: Final = 1 << 20
NOWHERE: Final = "127.0.17.250"
"""A loopback address where nobody listens. A group receives the address of its fake executor instead."""
MANY: Final = 10_000

TEXTS: Final = (
    "f", "d", "BEGIN", NOWHERE, f"tcp://{NOWHERE}:9000", "funcs/f", "funcs/index-allfuncs",
    f"ANNA_METADATA|cache_ip|{NOWHERE}", "x" * MEGABYTE,
    "", "tcp://", "tcp://*:*", "tcp://*:0", f"tcp://{NOWHERE}:0", f"tcp://{NOWHERE}:99999", "tcp://[::1]:1",
    f"tcp://{NOWHERE}:9000;tcp://{NOWHERE}:9001", "ipc:///dev/null", "inproc://x", "pgm://x", "localhost",
    "tcp://no-such-host.invalid:5000", "tcp://" + "9" * 70_000, "not an address", f"{NOWHERE}:4", ":", "::1",
    "tcp://127.0.0.1:5000\0", "\x00", "../../x",
)  # fmt: skip
KEYS: Final = [text for text in TEXTS if text.startswith(("f", "d", "ANNA"))]
FLOATS: Final = (math.nan, math.inf, -math.inf, -1.0, 0.0, 0.5, 1e308, -1e-308)
INTEGERS: Final = (0, 1, 2, 3, 9, 10, 150, 65_535, 2**31 - 1, 2**31, 2**32 - 1, 2**63 - 1, 2**64 - 1)
BODIES: Final = (
    b"", b"\x80", b"\x80\x04.", b"\xff" * 9, dumps(1), dumps(CloudburstReference("k", True)),
    to_value(None).body,
    b"\x80\x04" + b"(" * 100_000 + b".", b"\x80\x04\x8d" + b"\xff" * 8 + b"CloudburstReference.",
    b"cloudburst.shared.reference\nCloudburstReference\n" * 5000, b"\0" * MEGABYTE,
)  # fmt: skip
LIMITS: Final = {
    FieldDescriptor.TYPE_UINT32: (0, 2**32 - 1),
    FieldDescriptor.TYPE_INT32: (-(2**31), 2**31 - 1),
    FieldDescriptor.TYPE_UINT64: (0, 2**64 - 1),
    FieldDescriptor.TYPE_FIXED64: (0, 2**64 - 1),
    FieldDescriptor.TYPE_ENUM: (-1, 77),
}

# --- valid messages with any content ---


@st.composite
def messages(draw: st.DrawFn, kind: type[Message] | None = None) -> bytes:
    message = (kind or draw(st.sampled_from(KINDS)))()
    _fill(draw, message, depth=0)
    return message.SerializeToString()


def _fill(draw: st.DrawFn, message: Message, depth: int) -> None:
    for field in message.DESCRIPTOR.fields:
        inner = field.message_type
        if not draw(st.booleans()) or (inner is not None and depth > 3):
            continue
        value: Any = getattr(message, field.name)
        is_map = inner is not None and inner.GetOptions().map_entry
        for _ in range(draw(st.integers(0, 3)) if field.is_repeated else 1):
            if is_map:
                key = draw(_scalars(inner.fields_by_name["key"]))
                if inner.fields_by_name["value"].message_type is not None:
                    _fill(draw, value[key], depth + 1)
                else:
                    value[key] = draw(_scalars(inner.fields_by_name["value"]))
            elif inner is not None:
                part = value.add() if field.is_repeated else value
                part.SetInParent()
                _fill(draw, part, depth + 1)
            elif field.is_repeated:
                value.append(draw(_scalars(field)))
            else:
                setattr(message, field.name, draw(_scalars(field)))


def _scalars(field: FieldDescriptor) -> st.SearchStrategy[Any]:
    if field.name == "session":
        return st.sampled_from([SESSION, SESSION, SESSION, 0, 1])
    if field.name == "header":
        return st.sampled_from(HEADERS) | messages(pb.CallHeader) | st.sampled_from(BODIES)
    if field.type == FieldDescriptor.TYPE_STRING:
        return st.sampled_from(TEXTS) | st.text(st.characters(exclude_categories=("Cs",)), max_size=12)
    if field.type == FieldDescriptor.TYPE_BYTES:
        inner = st.sampled_from([cb.Value, cb.GenericResponse, anna.LWWValue, anna.SetValue])
        return st.sampled_from(BODIES) | st.binary(max_size=20) | inner.flatmap(messages)
    if field.type == FieldDescriptor.TYPE_BOOL:
        return st.booleans()
    if field.type == FieldDescriptor.TYPE_DOUBLE:
        return st.sampled_from(FLOATS)
    low, high = LIMITS[field.type]
    return st.sampled_from([n for n in INTEGERS if low <= n <= high]) | st.integers(low, high)


# --- large messages ---


def dag(functions: Sequence[str], links: Sequence[tuple[str, str]] = (), name: str = "big") -> cb.Dag:
    return cb.Dag(
        name=name,
        functions=[cb.Dag.FunctionReference(name=function) for function in functions],
        connections=[cb.Dag.Link(source=source, sink=sink) for source, sink in links],
    )


def large_messages() -> list[Message]:
    names = [f"f{number}" for number in range(MANY)]
    chain = list(itertools.pairwise(names))
    reference = to_value(CloudburstReference("k", True))
    return [
        dag(names, chain),
        dag(names, [*chain, (names[-1], names[0])]),
        dag(names),
        dag(["f"] * MANY),
        dag(["f"], [("f", "f")] * MANY),
        dag(["f", "g"], [("f", "g")] * MANY),
        dag(["x" * MEGABYTE, "f"], [("x" * MEGABYTE, "f")]),
        dag(["f"], name="x" * MEGABYTE),
        dag(names, [(source, names[-1]) for source in names[:-1]]),
        internal_pb2.ThreadStatus(ip=NOWHERE, running=True, functions=names),
        internal_pb2.SchedulerStatus(dags=names),
        cb.FunctionCall(name="f", arguments=cb.Arguments(values=[reference] * MANY)),
        cb.DagSchedule(id="i", target_function="f", triggers=["t"] * MANY),
        anna.KeyRequest(type=anna.GET, tuples=[anna.KeyTuple(key="big")] * MANY),
    ]


LARGE: Final = [message.SerializeToString() for message in large_messages()] + [b"\0" * MEGABYTE]
NOT_UTF_8: Final = [b"\x0a\x02\xff\xfe", b"\x0a\x02\xc3\x28", b"\x0a\x03\xed\xa0\x80", b"\x12\x02\xff\xfe"]


# --- messages that are carried out ---


def usual() -> dict[int, list[bytes]]:
    """By port, messages about the function `f`, the DAG `d`, and executors at NOWHERE."""
    call = cb.FunctionCall(name="f", response_key="k")
    call.arguments.values.append(to_value(CloudburstReference("k", True)))
    dag_call = cb.DagCall(name="d", output_key="k", response_address=f"tcp://{NOWHERE}:9000")
    continued = cb.DagCall(name="d", continuation=cb.Continuation(id="i", name="d", call=dag_call))
    lww = anna.LWWValue(timestamp=2**64 - 1, value=dag(["f"], name="d").SerializeToString())
    puts = [(anna.LWW, lww), (anna.LWW, anna.LWWValue(timestamp=1)), (anna.SET, anna.SetValue(values=[b""]))]
    place = internal_pb2.SchedulerStatus.FunctionLocation
    made: dict[int, list[Message]] = {
        ports.FUNCTION_CREATE: [cb.Function(name=name, body=dumps(len)) for name in "fg"],
        ports.FUNCTION_CALL: [call],
        ports.DAG_CREATE: [
            dag(["f"], name="d"),
            dag(["f", "g"], [("f", "g")], name="d"),
            dag(["f", "g", "d"], [("f", "g"), ("f", "d"), ("d", "g")], name="f"),
        ],
        ports.DAG_CALL: [dag_call, continued],
        ports.CALL_QUEUE: [call, cb.FunctionCall(name="f")],
        ports.STATUS: [
            internal_pb2.ThreadStatus(ip=NOWHERE, functions=["f", "d"], **fields)
            for fields in (
                {"running": True}, {"running": True, "tid": 1}, {"running": True, "type": internal_pb2.GPU},
                {"running": True, "process": 1}, {"running": True, "process": 2}, {"process": 1}, {},
                {"running": True, "session": 1, "tid": 2},
                {"running": True, "session": 1, "tid": 2, "pid": 1, "last_run": 2**64 - 1},
                {"running": True, "utilization": math.nan},
            )
        ],
        ports.SCHEDULER_UPDATE: [
            internal_pb2.SchedulerStatus(
                dags=["d", "f", "", "unknown"],
                function_locations=[place(name="f", ip=NOWHERE, tid=tid) for tid in (0, 1, 2**32 - 1)],
            )
        ],
        ports.PIN_ACCEPT: [
            cb.GenericResponse(success=success, response_id=name)
            for success in (True, False)
            for name in ("", f"{NOWHERE}:0/f", f"{NOWHERE}:1/f", "/", ":/", f"{NOWHERE}:x/f")
        ],
        ports.CONTINUATION: [
            cb.Continuation(id="i", name="d", call=continued, result=result) for result in (dumps(1), b"\xff")
        ],
        ports.KVS_ROUTING: [
            anna.KeyAddressRequest(keys=KEYS, response_address=f"tcp://{NOWHERE}:6460")
        ],
        ports.KVS_STORAGE: [
            anna.KeyRequest(
                type=anna.PUT,
                tuples=[anna.KeyTuple(key=key, lattice_type=kind, payload=value.SerializeToString())],
            )
            for key in KEYS
            for kind, value in puts
        ],
    }  # fmt: skip
    texts = {ports.LIST: [b"", b"f"], ports.DAG_DELETE: [b"d", b"f"]}
    return texts | {port: [m.SerializeToString() for m in of_port] for port, of_port in made.items()}


USUAL: Final = usual()
HEADERS: Final = [
    pb.CallHeader(name=name, is_dag=name == "d", **fields).SerializeToString()
    for name in "fd"
    for fields in ({}, {"caller": "f", "reply_to": f"tcp://{NOWHERE}:9000"}, {"options": {"key": "f"}})
]


@st.composite
def typed(draw: st.DrawFn, port: int) -> list[bytes]:
    """One of our own messages and its type. Most batches have arguments for each id, as they must."""
    message_type, kind = draw(st.sampled_from([*TYPED[port].items()]))
    message: Any = kind.FromString(draw(messages(kind)))
    for batch in message.batches if kind is pb.Submit else [message] if kind is pb.Run else ():
        if draw(st.integers(0, 4)):
            batch.ids.append(draw(st.text("abc", min_size=1)))
            batch.arguments[:] = [*batch.arguments, *[b""] * len(batch.ids)][: len(batch.ids)]
            batch.header = batch.header or draw(st.sampled_from(HEADERS))
    return [message.SerializeToString() if draw(st.integers(0, 9)) else draw(ANY), message_type]


# --- inputs ---


@st.composite
def damaged(draw: st.DrawFn) -> bytes:
    """A real message after one to three accidents."""
    body = bytearray(draw(st.sampled_from(REAL) | messages()))
    for _ in range(draw(st.integers(1, 3))):
        at = draw(st.integers(0, len(body)))
        match draw(st.sampled_from(["flip", "cut", "insert", "double", "remove"])):
            case "flip" if at < len(body):
                body[at] ^= 1 << draw(st.integers(0, 7))
            case "cut":
                del body[at:]
            case "insert":
                body[at:at] = draw(st.binary(min_size=1, max_size=4))
            case "double":
                body += body[:at]
            case "remove":
                del body[at : at + draw(st.integers(1, 4))]
    return bytes(body)


ANY: Final = st.one_of(
    st.binary(max_size=40),
    st.sampled_from(REAL),
    damaged(),
    messages(),
    st.sampled_from(NOT_UTF_8),
    st.sampled_from(LARGE),
)


@st.composite
def frames(draw: st.DrawFn, port: int) -> list[bytes]:
    """The frames of one message: mostly as peers send it, a request with an empty frame before it."""
    if not draw(st.integers(0, 3)):
        return draw(st.lists(ANY | st.sampled_from([b"", WANTS_REASON, b"\0"]), min_size=1, max_size=5))
    if port in TYPED and draw(st.booleans()):
        return [b""] * (port in ports.REQUEST_PORTS) + draw(typed(port))
    choices = [ANY, st.sampled_from(USUAL.get(port, REAL)), messages(KIND.get(port))]
    body = draw(st.one_of(choices))
    if port not in ports.REQUEST_PORTS:
        return [body]
    return [b"", body, *([WANTS_REASON] if draw(st.booleans()) else [])]


def any_input(of: Sequence[int]) -> st.SearchStrategy[Input]:
    """Some messages, each to one of the ports."""
    message = st.sampled_from([*of, *[port for port in of if port in TYPED] * 3]).flatmap(
        lambda port: st.tuples(st.just(port), frames(port))
    )
    return st.lists(message, min_size=1, max_size=6)
