"""Programs get their shares of executor time, whatever the shape of their work (`tests/world/mixes.py`)."""

import pytest

from tests.world.mixes import Plan, draw, due_shares, shares_of, with_sizes

pytestmark = pytest.mark.heavy

SECONDS = 100.0
SMALL_SHARE = 1 / 8
"""A smaller share is measured for longer, because a single turn of calls can be half of it in `SECONDS`."""
NOISE = 0.02
"""The part of the executors' time by which two runs may differ, because calls are not preempted."""


def check(plans):
    due = due_shares(plans)
    seconds = SECONDS * max(1, SMALL_SHARE / min(due.values()))
    shares = shares_of(plans, seconds)
    assert all(shares[name] >= 0.8 * due[name] for name in due), (plans, shares)

    first, *others = plans
    raised = shares_of([first._replace(priority=first.priority + 1), *others], seconds)
    assert raised[first.name] >= shares[first.name] - NOISE, (plans, shares, raised)


def seeds(count, in_ci):
    marks = {seed: pytest.mark.slow if seed == in_ci else pytest.mark.nightly for seed in range(count)}
    return [pytest.param(seed, marks=mark) for seed, mark in marks.items()]


@pytest.mark.parametrize("seed", seeds(300, in_ci=7))
def test_each_program_gets_its_share_and_no_less_with_a_higher_priority(seed):
    check(draw(seed))


@pytest.mark.parametrize("seed", seeds(40, in_ci=4))
def test_calls_with_sizes_get_their_share_and_overcommit_no_node(seed):
    check(with_sizes(draw(seed)))


@pytest.mark.slow
def test_short_calls_in_the_gaps_of_a_large_call_starve_no_lower_priority():
    plans = [
        Plan("p", "plain", 2.0, -1, 1),
        Plan("q", "plain", 2.0, 5, 1, {"num_cpus": 4}),
        Plan("r", "plain", 0.25, 0, 1),
        Plan("s", "plain", 3.0, 0, 1),
    ]
    shares, due = shares_of(plans, 480.0), due_shares(plans)
    assert all(shares[name] >= 0.8 * due[name] for name in due), shares
