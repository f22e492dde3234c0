from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from ray_sched.serialization import own_modules
from tests.addresses import new_address
from tests.executor.bench import Bench


@pytest.fixture
def bench(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Bench]:
    """A bench without executors, on an address of its own."""
    with Bench(new_address(), tmp_path, getattr(request, "param", "original")) as bench:
        yield bench
    own_modules.set_has_program(True)  # an executor may have owned this process
