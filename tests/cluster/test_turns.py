from __future__ import annotations

import asyncio
import itertools

import pytest

from ray_sched.cluster import turns
from ray_sched.cluster.turns import Turn, Turns


def effects(*arrivals: Turn) -> list[int]:
    async def serve(order: Turns, turn: Turn) -> None:
        async with order.take(turn):
            for _ in range(10 - turn.after):
                await asyncio.sleep(0)
            done.append(turn.after)

    async def main() -> None:
        order = Turns()
        await asyncio.gather(*[serve(order, turn) for turn in arrivals])

    done: list[int] = []
    asyncio.run(main())
    return done


def test_requests_take_effect_in_their_order_however_they_arrive() -> None:
    for arrivals in itertools.permutations([Turn.next("ordered", is_counted=True) for _ in range(4)]):
        assert effects(*arrivals) == [0, 1, 2, 3]


def test_a_request_that_never_arrives_changes_no_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "GAP_S", 0.01)
    for arrivals in itertools.permutations([Turn("gaps", after, True) for after in (2, 3, 5)]):
        assert effects(*arrivals) == [2, 3, 5]


def test_one_that_is_not_counted_waits_for_earlier_ones_and_holds_up_none() -> None:
    first, with_ref, last = (Turn.next("refs", is_counted=each) for each in (True, False, True))
    assert last.after == 1 and effects(with_ref, first) == [0, 1]
