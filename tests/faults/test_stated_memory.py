"""Under a memory limit, calls that state their memory wait for each other, and are not killed."""

from __future__ import annotations

import time

import pytest

import ray_sched
from tests.faults.neighbours import HOST, limited_group
from tests.waiting import WAIT_S

LIMIT = 3 * 2**30
LARGE = 1_300_000_000
"""One such call fits beside the group, and two do not."""

pytestmark = [pytest.mark.nightly, pytest.mark.cluster, pytest.mark.usefixtures("without_extras")]


def test_a_mix_that_kills_executors_ends_once_it_states_its_memory() -> None:
    def hold(size: int, seconds: float) -> int:
        data = b"x" * size
        time.sleep(seconds)  # stands for work
        return len(data)

    with limited_group(LIMIT), ray_sched.connect(HOST) as client:
        step = client.function(hold)
        mix = [(LARGE, 3.0), (LARGE, 3.0), *[(10**7, 0.1)] * 10] * 2
        stated = [step.options(memory=size)(size, seconds) for size, seconds in mix]
        assert [each.result(4 * WAIT_S) for each in stated] == [size for size, _ in mix]

        errors = [each.exception(4 * WAIT_S) for each in [step(*each) for each in mix]]
        killed = [each for each in errors if isinstance(each, ray_sched.OutOfMemoryError)]
        assert killed and all("at its peak" in str(each) and "`memory`" in str(each) for each in killed)
