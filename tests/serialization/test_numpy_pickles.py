"""Pickles of arrays that NumPy 1 can load."""

from __future__ import annotations

import pickle

import numpy as np
import pytest

from ray_sched.serialization.numpy_pickles import for_numpy_1
from tests.serialization.numpy_1 import load

OBJECTS = {
    "small": np.arange(6).reshape(2, 3),
    "outside of a frame": np.arange(100_000.0),
    "a slice": np.arange(100).reshape(10, 10)[:, 2:4],
    "a number": np.float64(2.5),
    "in later frames": [
        [str(n) for n in range(20_000)],
        np.ones(3),
        b"x" * 70_000,
        np.int8(1),
        np.ones(9)[::2],
    ],
}


@pytest.mark.filterwarnings("ignore:numpy.core.numeric is deprecated")  # only protocol 5 names it
@pytest.mark.parametrize("protocol", [4, 5])
@pytest.mark.parametrize("name", OBJECTS)
def test_an_object_loads_with_the_old_names(name: str, protocol: int) -> None:
    np.testing.assert_equal(load(for_numpy_1(pickle.dumps(OBJECTS[name], protocol))), OBJECTS[name])


def test_data_that_looks_like_such_a_name_stays() -> None:
    inner = pickle.dumps(np.ones(2), 5)
    data = ["numpy._core.numeric", inner, 1, 2, np.int8(1)]
    assert load(for_numpy_1(pickle.dumps(data, 4))) == data
    for other in b"text " + inner, b"\x80 text " + inner, b"":
        assert for_numpy_1(other) == other
