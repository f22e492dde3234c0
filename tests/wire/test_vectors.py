"""Our messages are those of the Cloudburst systems: recorded bytes parse, and are written with the same
bytes."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message

from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2 as internal
from ray_sched.wire import shared_pb2 as shared

VECTORS = json.loads((Path(__file__).parent / "vectors.json").read_text())["messages"]
MODULES = {"anna.proto": anna, "cloudburst.proto": cb, "internal.proto": internal, "shared.proto": shared}


@pytest.mark.parametrize("vector", VECTORS, ids=lambda vector: vector["name"])
def test_recorded_messages(vector: dict[str, Any]) -> None:
    kind: type[Message] = getattr(MODULES[vector["file"]], vector["message"])
    message = kind.FromString(bytes.fromhex(vector["hex"]))
    assert json_format.MessageToDict(message, preserving_proto_field_name=True) == vector["fields"]
    # Built from the fields, it has the same bytes, so none of them was an unknown field.
    built = json_format.ParseDict(vector["fields"], kind())
    assert built.SerializeToString(deterministic=True).hex() == vector["hex"]


def test_fields_that_no_recorded_message_has() -> None:
    assert {
        field.full_name.removeprefix("ray_sched.wire."): field.number
        for field in (
            anna.KeyTuple.DESCRIPTOR.fields_by_name["invalidate"],
            anna.KeyResponse.DESCRIPTOR.fields_by_name["error"],
            anna.KeyAddressResponse.DESCRIPTOR.fields_by_name["error"],
            cb.FunctionCall.DESCRIPTOR.fields_by_name["consistency"],
            cb.DagSchedule.DESCRIPTOR.fields_by_name["consistency"],
            cb.DagSchedule.DESCRIPTOR.fields_by_name["continuation"],
        )
    } == {
        "KeyTuple.invalidate": 6,
        "KeyResponse.error": 4,
        "KeyAddressResponse.error": 2,
        "FunctionCall.consistency": 5,
        "DagSchedule.consistency": 4,
        "DagSchedule.continuation": 12,
    }


@pytest.mark.parametrize(
    ("enumeration", "names"),
    [
        (anna.RequestType, "RT_UNSPECIFIED GET PUT"),
        (anna.LatticeType, "NONE LWW SET SINGLE_CAUSAL MULTI_CAUSAL ORDERED_SET PRIORITY"),
        (anna.AnnaError, "NO_ERROR KEY_DNE WRONG_THREAD TIMEOUT LATTICE NO_SERVERS"),
        (cb.SerializerType, "DEFAULT NUMPY STRING"),
        (cb.ConsistencyType, "NORMAL SINGLE MULTI"),
    ],
)
def test_enumerations_count_from_zero(enumeration: Any, names: str) -> None:
    assert [name for name in enumeration.keys() if enumeration.Value(name) < 100] == names.split()  # noqa: SIM118


@pytest.mark.parametrize("module", MODULES.values(), ids=MODULES)
def test_messages_have_a_package_of_our_own(module: Any) -> None:
    # Otherwise one process could not load two libraries that speak this protocol.
    assert module.DESCRIPTOR.package == "ray_sched.wire"
