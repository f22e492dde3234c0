"""A map of a function with batches. The whole group is in this process."""

from __future__ import annotations

from typing import Any

import pytest

from tests.waiting import WAIT_S


@pytest.mark.parametrize("is_async", [False, True])
def test_the_items_of_each_map_share_a_batch(client: Any, is_async: bool) -> None:
    def sizes(numbers: list[int]) -> list[tuple[int, int]]:
        return [(number, len(numbers)) for number in numbers]

    async def async_sizes(numbers: list[int]) -> list[tuple[int, int]]:
        return sizes(numbers)

    function = client.function(async_sizes if is_async else sizes, batch_size=3, batch_wait_s=60)
    for _ in range(4):
        assert [*client.map(function, range(3), timeout=WAIT_S)] == [(0, 3), (1, 3), (2, 3)]


def test_a_map_follows_a_single_call(client: Any) -> None:
    lengths = client.function(lambda texts: [*map(len, texts)], batch_size=32)
    for _ in range(4):
        assert lengths("one text").result(WAIT_S) == 8
        assert [*client.map(lengths, ["a", "bb"], timeout=WAIT_S)] == [1, 2]
