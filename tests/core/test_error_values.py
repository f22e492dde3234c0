"""Error values are recognized without unpickling."""

from __future__ import annotations

import pickle

import pytest

from ray_sched.serialization.values import as_error, error_in, error_value, to_value
from ray_sched.wire import cloudburst_pb2 as cb

LEGACY = ("ERROR", cb.GenericResponse(error=cb.FUNC_NOT_FOUND).SerializeToString())


@pytest.mark.parametrize("protocol", [3, 4, 5])
def test_legacy_errors_of_all_pickle_protocols_are_recognized(protocol: int) -> None:
    assert error_in(cb.Value(body=pickle.dumps(LEGACY, protocol))) is not None


@pytest.mark.parametrize(
    "result",
    [
        error_value("division by zero", cb.EXECUTION_ERROR),
        "ERROR: a text",
        ("ERROR: a text", "and another"),
        ("fine", b"\x18\x03"),
        ("ERROR", b"\x08\x01"),
        ("ERROR", b"\xff"),
        ("ERROR", b"\x18\x03", 1),
        [("ERROR", b"\x18\x03")],
    ],
)
def test_the_same_values_are_errors_as_after_unpickling(result: object) -> None:
    assert repr(error_in(to_value(result))) == repr(as_error(result))
