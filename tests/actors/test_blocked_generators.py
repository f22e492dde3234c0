"""A generator that waits for its reader must not keep the calls of that reader from running."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from ray_sched.wire.codec import MAX_UNREAD_ITEMS
from tests.actors.neighbours import Neighbours
from tests.waiting import WAIT_S


def endless() -> Iterator[int]:
    yield from itertools.count()


@pytest.mark.slow
def test_the_only_executor_runs_calls_beside_blocked_generators(tmp_path: Path) -> None:
    with ExitStack() as stack:
        neighbours = Neighbours(stack, tmp_path)
        neighbours.native_executor()
        client = neighbours.client
        with client.function(endless).stream() as first:
            assert next(first) == 0
            assert client.submit(abs, -1).result(WAIT_S) == 1
            with client.function(endless).stream() as second:
                pairs = [*itertools.islice(zip(first, second, strict=False), 3 * MAX_UNREAD_ITEMS)]
                assert client.submit(abs, -2).result(WAIT_S) == 2
        assert pairs == [(number + 1, number) for number in range(3 * MAX_UNREAD_ITEMS)]
