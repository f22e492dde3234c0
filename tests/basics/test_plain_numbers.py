"""NumPy's numbers count wherever the API takes a number."""

from __future__ import annotations

import pickle
from typing import Any

import numpy as np
import pytest

from ray_sched.client.jobs import limit_message
from ray_sched.client.options import DECLARED, Options
from ray_sched.client.request_builders import check_replicas
from ray_sched.errors import HttpError, InvalidArgumentError, Retry

WITH_NUMBERS = [
    *("memory", "num_cpus", "priority", "retries", "threads", "max_waiting"),
    *(name for name in DECLARED if name.endswith("_s")),
]


@pytest.mark.parametrize("name", WITH_NUMBERS)
@pytest.mark.parametrize("number", [np.int64(2), np.uint8(2)])
def test_an_option_takes_an_integer_of_numpy(name: str, number: Any) -> None:
    options = Options(**{name: number})
    assert options.message() == Options(**{name: 2}).message()
    assert b"numpy" not in pickle.dumps(options)


def test_an_option_takes_a_float_of_numpy_only_where_it_takes_a_float() -> None:
    given: dict[str, Any] = {"num_cpus": np.float32(0.5), "retry_delay_s": (np.float32(0.5), np.int8(2))}
    assert Options(**given) == Options(num_cpus=0.5, retry_delay_s=(0.5, 2))
    with pytest.raises(InvalidArgumentError, match="priority must be an integer"):
        Options(priority=np.float32(0.5))


@pytest.mark.parametrize("other", [True, np.True_, np.timedelta64(5, "ms"), np.array([1]), np.float32("nan")])
def test_other_values_are_no_numbers(other: Any) -> None:
    with pytest.raises(InvalidArgumentError, match="time_limit_s must be a number"):
        Options(time_limit_s=other)


def test_other_parts_of_the_api_take_them() -> None:
    numbers = [
        limit_message("limit", np.int64(2), None).concurrency,
        check_replicas("dag", np.int64(2)),
        Retry(after_s=np.int64(2)).after_s,
        HttpError(np.int64(404)).status,
    ]
    assert repr(numbers) == "[2, 2, 2, 404]"
