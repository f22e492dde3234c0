from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from ray_sched.cluster import turns
from ray_sched.cluster.turns import Turn, TurnCounter, Turns


def sent(*are_counted: bool) -> list[Turn]:
    counter, received = TurnCounter(), []
    for is_counted in are_counted:
        with counter.sending(is_counted=is_counted) as turn:
            received.append(Turn.unpacked(turn.packed()))
    return received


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
    for arrivals in itertools.permutations(sent(*[True] * 4)):
        assert effects(*arrivals) == [0, 1, 2, 3]


def test_a_request_that_never_arrives_changes_no_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(turns, "GAP_S", 0.01)
    for arrivals in itertools.permutations([Turn(b"gaps", after, True) for after in (2, 3, 5)]):
        assert effects(*arrivals) == [2, 3, 5]


def test_one_that_is_not_counted_waits_for_earlier_ones_and_holds_up_none() -> None:
    first, with_ref, last = sent(True, False, True)
    assert last.after == 1 and effects(with_ref, first) == [0, 1]


def test_a_pause_of_the_sender_ends_its_burst(monkeypatch: pytest.MonkeyPatch) -> None:
    starts_and_ends = iter([1.0, 2.0, 2.0, 3.0, 3.0, 4.0, 4.001, 5.0])
    monkeypatch.setattr(turns, "time", SimpleNamespace(monotonic=starts_and_ends.__next__))
    assert [turn.in_burst for turn in sent(*[True] * 4)] == [0, 1, 2, 0]


def test_the_requests_of_a_burst_keep_their_order_among_others() -> None:
    burst = [Turn(b"burst", after, True, turns.MIN_BURST * (after != 2)) for after in range(4)]
    for arrivals in itertools.permutations(burst):
        assert effects(*arrivals) == [0, 1, 2, 3]


def test_a_burst_starts_in_one_iteration_of_the_event_loop_however_it_arrives() -> None:
    async def serve(order: Turns, after: int) -> None:
        async with order.take(Turn(b"burst", after, True, turns.MIN_BURST + after)):
            events.append(after)
            asyncio.get_running_loop().call_soon(events.append, "next iteration")

    async def main() -> None:
        order = Turns()
        await asyncio.gather(*[serve(order, after) for after in (1, 0, 3, 2)])

    events: list[object] = []
    asyncio.run(main())
    assert events[:4] == [0, 1, 2, 3]
