from __future__ import annotations

from typing import Any

import pytest

from ray_sched.client.options import DEFAULTS, Options, by_name
from ray_sched.core.calls.call import header_of
from ray_sched.core.lifecycle.options import with_release

OLD: Any = {"retries": 5, "retry_on": OSError, "priority": 2}
NEW: Any = {"retries": 1, "retry_on": KeyError, "time_limit_s": 9}


@pytest.mark.parametrize(
    ("in_source", "of_call", "in_release", "expected"),
    [
        (OLD, {}, NEW, NEW),
        ({}, {}, NEW, NEW),
        (OLD, {}, {}, {"retry_on": OSError}),
        ({"retries": 5}, {"key": "k"}, {**NEW, "executor": "gpu"}, {**NEW, "key": "k"}),
        (OLD, {"retries": 5}, NEW, {**NEW, "retries": 5}),
        (OLD, {"retries": 0, "time_limit_s": None}, NEW, {"retry_on": KeyError}),
        ({}, {"retry_on": ValueError}, NEW, {**NEW, "retry_on": ValueError}),
        ({"retries": 5}, {"retries": 2}, {}, {"retries": 2}),
    ],
)
def test_a_release_decides_the_options_that_the_caller_has_not_chosen(
    in_source: Any, of_call: Any, in_release: Any, expected: Any
) -> None:
    header = header_of(Options(**in_source).of_decorator().changed(of_call).header("f").SerializeToString())
    deployed = {"f": by_name(Options(**in_release).message().SerializeToString())}
    assert with_release(header, deployed).options == DEFAULTS.changed(expected).message()
    assert with_release(header, {}) is header
