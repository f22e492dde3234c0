"""Which arguments share a pickle, and what each kind of executor reads of them."""

from __future__ import annotations

import datetime
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from ray_sched.blobs.own_files import Sharing
from ray_sched.client.request_builders import build_arguments
from ray_sched.client.uploads.fingerprints import hash_arguments
from ray_sched.client.values.aliases import aliases_in
from ray_sched.client.values.arguments import ArgumentDependencies, without_files
from ray_sched.core.calls.call import header_of
from ray_sched.core.values.references import references_of
from ray_sched.serialization.reference import CloudburstReference
from ray_sched.serialization.values import from_value
from ray_sched.wire import cloudburst_pb2 as cb

LIST, ARRAY, TEXT = [0], np.zeros(100_000), "text" * 100


@pytest.mark.parametrize(
    ("arguments", "joined"),
    [
        ((LIST, {"w": LIST}), [0, 1]),
        ((LIST, 1, [2], LIST), [0, 3]),
        ((ARRAY, SimpleNamespace(weights=(ARRAY,)), [[]]), [0, 1]),
        (([LIST], [lambda data=LIST: data], (LIST,)), [0, 1, 2]),
        ((LIST, [0], {"w": [0]}), []),
        (([TEXT, (1, 2), []], {TEXT: (1, 2)}), []),
        (({"a": ARRAY}, {"a": np.zeros(3)}, ARRAY[1:]), []),
        (([datetime.date(2000, 1, 1), len], [datetime.date(2000, 1, 2), len]), []),
    ],
)
def test_arguments_are_joined_if_they_have_an_object_in_common(arguments: Any, joined: list[int]) -> None:
    assert [*aliases_in(arguments).joined] == joined


@pytest.mark.parametrize("weights", [[1.0], [1.0] * 50_000])
def test_joined_arguments_keep_references_hashes_and_a_form_for_cloudburst_executors(weights: Any) -> None:
    needs = ArgumentDependencies()
    joined, apart = (
        build_arguments(
            "f", "f", (weights, CloudburstReference("key")), {"state": {"w": other}}, needs, Sharing()
        )
        for other in (weights, [*weights])
    )
    assert [*joined.values[0].joined] == [2] and references_of(joined.values) == ["key"]
    sent_again = cb.Arguments.FromString(without_files(header_of(b""), joined.SerializeToString()))
    first, _, last = map(from_value, sent_again.values)
    assert (first, last) == (weights, {"w": weights})
    first, last = from_value(cb.Value(body=sent_again.values[0].joint))
    assert first is last["w"]
    hash_arguments(joined)
    hash_arguments(apart)
    assert joined.hash == apart.hash


def test_a_cloudburst_executor_gets_keywords_by_position() -> None:
    keywords = {"c": 3, "other": 4, "b": 2}
    arguments = build_arguments("f", "f", (1,), keywords, ArgumentDependencies(), False, ["b", "c"])
    values = [*map(from_value, arguments.values)]
    assert values == [1, 2, 3, 4] and arguments.keywords == ["other"]
    assert [*zip(arguments.called_with, [values[at] for at in arguments.indexes], strict=True)] == [
        *keywords.items()
    ]
