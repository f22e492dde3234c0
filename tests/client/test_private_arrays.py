"""The tasks of a joblib batch do not see each other's changes to large arrays."""

import numpy as np
import pytest

from ray_sched.client.private_arrays import with_private_arrays
from ray_sched.serialization.arrays import LARGE_BYTES


def count(held):
    held["array"][0] += 1
    return type(held["array"]), held["array"][0]


@pytest.mark.parametrize("kind", [np.ndarray, np.ma.MaskedArray, np.recarray])
def test_each_task_has_its_own_array(kind):
    tasks = [(count, [{"array": np.zeros(LARGE_BYTES).view(kind)}], {})] * 3
    assert [function(*args) for function, args, _ in with_private_arrays(tasks)] == [(kind, 1)] * 3
