"""A slow step behind many quick loads holds few of their results at once."""

import glob
import time

import numpy as np
import pytest

import ray_sched
from tests.programs.conftest import HOST
from tests.programs.test_pipelines import results_here
from tests.waiting import eventually

pytestmark = pytest.mark.cluster

PARTS = 80


def test_a_fold_holds_at_most_a_quarter_of_its_parts(group, tmp_path):
    pattern = f"/dev/shm/*/results-*-{HOST}.d/*"

    def wait():  # the rule knows only the steps that the group has got
        while not (tmp_path / "go").exists():
            time.sleep(0.01)

    def load(index, _):
        return np.full(600_000, index)

    def step(most, part):
        time.sleep(0.03)
        return max(most, len(glob.glob(pattern)))

    eventually(lambda: not results_here(), "the results of earlier tests are freed")
    with ray_sched.connect(group) as client:
        most, gate = 0, client.submit(wait)
        for index in range(PARTS):
            most = client.submit(step, most, client.submit(load, index, gate))
        assert not most.running()  # the answer comes when the group has all calls
        (tmp_path / "go").touch()
        assert 0 < most.result() <= PARTS // 4
