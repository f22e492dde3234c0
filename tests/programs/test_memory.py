"""A slow step behind many quick loads holds few of their results at once."""

import gc
import glob
import time

import dask
import numpy as np
import pytest

import ray_sched
from tests.programs.conftest import HOST, results_here
from tests.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

PARTS = 80


def with_futures(client, load, step):
    most = 0
    for index in range(PARTS):
        most = client.submit(step, most, client.submit(load, index))
    return most.result()


def with_dask(client, load, step):
    most = 0
    for index in range(PARTS):
        most = dask.delayed(step)(most, dask.delayed(load)(index))
    return most.compute(scheduler=client)


@pytest.mark.parametrize("fold", [with_futures, with_dask])
def test_a_fold_holds_at_most_a_quarter_of_its_parts(group, fold):
    pattern = f"/dev/shm/*/results-*-{HOST}.d/*"

    def load(index):
        return np.full(600_000, index)

    def step(most, part):
        time.sleep(0.03)
        return max(most, len(glob.glob(pattern)))

    gc.collect()  # errors of earlier tests refer to their futures
    eventually(lambda: not results_here(), "the results of earlier tests are freed")
    with ray_sched.connect(group) as client:
        assert 0 < fold(client, load, step) <= PARTS // 4
