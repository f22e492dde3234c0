"""The sorted collection."""

from __future__ import annotations

import random

from ray_sched.core.sorted_items import MAX_RUN, SortedItems


def test_items_stay_sorted_while_they_come_and_go() -> None:
    rng, items, expected = random.Random(1), SortedItems[int](), set[int]()
    numbers = [rng.randrange(10 * MAX_RUN) for _ in range(30 * MAX_RUN)]
    for step, number in enumerate(numbers):
        (items.remove if number in expected else items.add)(number)
        expected ^= {number}
        if step % 500 == 0:
            assert [*items] == sorted(expected)
    for number in expected:
        items.remove(number)
    assert [*items] == []
