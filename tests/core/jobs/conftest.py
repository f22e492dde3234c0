from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.world.head import Head


@pytest.fixture
def stopped(tmp_path: Path) -> Iterator[Head]:
    head = Head(tmp_path)
    yield head
    head.close()


@pytest.fixture
def head(stopped: Head) -> Head:
    """With `kvs.path`."""
    return stopped.up()
