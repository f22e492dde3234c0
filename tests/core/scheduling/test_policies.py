"""Which executors each policy picks, and how often."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Mapping

import pytest

from ray_sched.config import PolicyConfig
from ray_sched.core.executors.executor import Address
from ray_sched.core.scheduling.policies import Request, load_policy, policy_names
from ray_sched.errors import ConfigError
from tests.core.tables import status, table

ALL = ["locality", "random", "round-robin"]
PICKS = 10_000
EXECUTORS = [(f"10.0.0.{1 + number // 2}", number) for number in range(10)]
"""Two on each of five nodes."""


def picks(
    policy: str, count: int = PICKS, *, overloaded: int = 0, keys: Mapping[str, list[str]] | None = None,
    references: tuple[str, ...] = (), **options: object,
) -> Counter[Address | None]:  # fmt: skip
    """Count the picks among `EXECUTORS`, of which the first ones are `overloaded`."""
    t = table(**options)
    for address in EXECUTORS:
        t.on_status(status(address, "f"), 0.0)
    for address in EXECUTORS[:overloaded]:
        t.suspect(address)
    for ip, cached in (keys or {}).items():
        t.cached_keys.set(ip, cached)
    pick = load_policy(PolicyConfig(name=policy, **options)).pick  # type: ignore[arg-type]
    rng, request = random.Random(1), Request("f", references)
    picked = (pick(t.functions["f"], request, t, rng) for _ in range(count))
    return Counter(executor and executor.address for executor in picked)


def check_frequencies(seen: Counter[Address | None], expected: Mapping[Address, float]) -> None:
    """Accept up to four standard deviations."""
    assert set(seen) <= set(expected)
    for address, share in expected.items():
        assert abs(seen[address] - PICKS * share) < 4 * math.sqrt(PICKS * share)


def test_the_three_policies_are_installed_and_others_are_refused() -> None:
    assert set(ALL) <= set(policy_names())
    with pytest.raises(ConfigError, match=r"'best'.*locality.*random.*round-robin"):
        load_policy(PolicyConfig(name="best"))


@pytest.mark.parametrize("policy", ["random", "locality"])
def test_calls_are_spread_evenly(policy: str) -> None:
    check_frequencies(picks(policy), dict.fromkeys(EXECUTORS, 0.1))


def test_round_robin_picks_each_executor_in_turn() -> None:
    assert picks("round-robin", random_threshold=0.0) == dict.fromkeys(EXECUTORS, PICKS // 10)


@pytest.mark.parametrize("policy", ["random", "locality"])
def test_overloaded_executors_only_get_their_part_of_the_random_share(policy: str) -> None:
    seen = picks(policy, overloaded=2, random_threshold=0.3)
    expected = {address: 0.03 + (0.7 / 8 if number >= 2 else 0.0) for number, address in enumerate(EXECUTORS)}
    check_frequencies(seen, expected)


@pytest.mark.parametrize("policy", ALL)
def test_without_a_random_share_overloaded_executors_get_nothing(policy: str) -> None:
    assert set(picks(policy, 500, overloaded=2, random_threshold=0.0)) == set(EXECUTORS[2:])


@pytest.mark.parametrize("policy", ALL)
@pytest.mark.parametrize("threshold", [0.0, 0.2, 1.0])
def test_if_all_executors_are_overloaded_none_is_picked_unless_keep_last_is_set(
    policy: str, threshold: float
) -> None:
    assert picks(policy, 200, overloaded=10, random_threshold=threshold) == {None: 200}
    kept = picks(policy, 200, overloaded=10, random_threshold=threshold, overload="keep-last")
    assert set(kept) == set(EXECUTORS)


def test_locality_picks_the_nodes_that_cache_most_of_the_keys() -> None:
    """Two nodes cache both keys. Their four executors share 0.8 of the calls, and the rest is random."""
    keys = {"10.0.0.1": ["a", "b"], "10.0.0.3": ["a", "b", "c"], "10.0.0.5": ["a"]}
    best = ("10.0.0.1", "10.0.0.3")
    expected = {address: 0.02 + (0.8 / 4 if address[0] in best else 0.0) for address in EXECUTORS}
    check_frequencies(
        picks("locality", keys=keys, references=("a", "b", "x"), random_threshold=0.2), expected
    )


def test_locality_ignores_nodes_that_are_overloaded_or_do_not_hold_the_function() -> None:
    keys = {"10.0.0.1": ["k"], "10.9.9.9": ["k"]}
    seen = picks("locality", overloaded=2, keys=keys, references=("k",), random_threshold=0.0)
    check_frequencies(seen, dict.fromkeys(EXECUTORS[2:], 1 / 8))
