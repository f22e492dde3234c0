from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import Destination
from ray_sched.kvs.fallback_error import fallback_errors, is_fallback_error
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal


@pytest.mark.parametrize(
    "result", [LWW(2, b""), MultiCausal({"base": 1}, {}, frozenset([b"result"]))], ids=["lww", "causal"]
)
def test_the_result_wins_against_the_error_in_any_order(result: Lattice) -> None:
    causal = isinstance(result, MultiCausal)
    (error,) = fallback_errors(Destination("id", "", "key", causal, "base", False), b"lost").values()
    assert error.merge(result) == result.merge(error) == result
    assert is_fallback_error(error) and not is_fallback_error(result)


def test_a_caller_that_waits_for_a_reply_finds_the_error_at_its_calls_id() -> None:
    to = Destination("id", "", "key", True, "base", False, "tcp://10.0.0.1:9000")
    errors = fallback_errors(to, b"lost")
    assert {key: type(error) for key, error in errors.items()} == {"id": LWW, "key": MultiCausal}
