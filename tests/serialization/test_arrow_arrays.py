"""Arrays as a Cloudburst program has sent them, with Python 3.6, NumPy 1.16 and pyarrow 0.14.1."""

from __future__ import annotations

import base64
import json
import zlib
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ray_sched.errors import BadMessageError
from ray_sched.serialization.arrow_arrays import read_array

RECORDED = json.loads((Path(__file__).parents[1] / "wire" / "old_arrays.json").read_text())
EXPECTED: dict[str, Any] = {
    "integers": np.arange(3),
    "transposed": np.arange(6.0).reshape(2, 3).T,
    "booleans": np.array([True, False]),
    "texts": np.array(["a", "bc"]),
}


def read(name: str) -> Any:
    return read_array(zlib.decompress(base64.b64decode(RECORDED[name])))


@pytest.mark.parametrize("name", EXPECTED)
def test_an_array_of_the_oldest_version_is_read(name: str) -> None:
    np.testing.assert_array_equal(read(name), EXPECTED[name], strict=True)


def test_its_array_of_objects_is_refused() -> None:
    with pytest.raises(BadMessageError, match="are not a valid array from a Cloudburst client"):
        read("objects")
