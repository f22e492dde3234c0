from __future__ import annotations

import pytest

from ray_sched.core.calls.destination import Destination
from ray_sched.kvs.fallback_error import fallback_error, is_fallback_error
from ray_sched.kvs.lattices import LWW, Lattice, MultiCausal


@pytest.mark.parametrize(
    "result", [LWW(2, b""), MultiCausal({"base": 1}, {}, frozenset([b"result"]))], ids=["lww", "causal"]
)
def test_the_result_wins_against_the_error_in_any_order(result: Lattice) -> None:
    causal = isinstance(result, MultiCausal)
    error = fallback_error(Destination("id", "", "key", causal, "base", False), b"lost")
    assert error.merge(result) == result.merge(error) == result
    assert is_fallback_error(error) and not is_fallback_error(result)
