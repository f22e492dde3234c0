"""`InvalidArgumentError`: who raises it, and what older code and older peers see of it."""

from __future__ import annotations

from collections.abc import Callable

import pytest

import ray_sched
from ray_sched import BadMessageError, InvalidArgumentError
from ray_sched.client.options import Options
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import codec


@pytest.mark.parametrize(
    "call",
    [
        lambda: Options(retries=-1),
        lambda: ray_sched.function(batch_size=0)(abs),
        lambda: ray_sched.Retry(after_s=-1),
        lambda: ray_sched.HttpError(200),
    ],
)
def test_a_wrong_argument_is_also_a_bad_message_error(call: Callable[[], object]) -> None:
    with pytest.raises(BadMessageError) as raised:
        call()
    assert raised.type is InvalidArgumentError


def test_a_malformed_message_is_no_invalid_argument() -> None:
    with pytest.raises(BadMessageError) as raised:
        codec.parse(cb.GenericResponse, b"\xff")
    assert raised.type is BadMessageError


def test_both_classes_have_the_same_reply() -> None:
    assert codec.refusal(InvalidArgumentError("no")) == codec.refusal(BadMessageError("no"))
