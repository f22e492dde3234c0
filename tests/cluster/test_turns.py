from __future__ import annotations

import asyncio
import itertools
from types import SimpleNamespace

import pytest

from ray_sched.cluster import turns
from ray_sched.cluster.turns import Turn, TurnCounter, Turns


def sent(*are_counted: bool) -> list[Turn]:
    counter = TurnCounter()
    return [Turn.unpacked(b"body" + counter.next(is_counted=each).packed()) for each in are_counted]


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


def test_the_requests_of_a_burst_keep_their_order_among_others() -> None:
    burst = [Turn(b"burst", after, True, sent_at) for after, sent_at in enumerate([9.0, 1.0, 9.0, 2.0])]
    for arrivals in itertools.permutations(burst):
        assert effects(*arrivals) == [0, 1, 2, 3]


@pytest.mark.parametrize("offset_s", [-500.0, 500.0])
@pytest.mark.parametrize(
    ("pause_s", "transit_s", "waits"),
    [(0.0, 0.001, False), (0.0, 0.1, True), (3600.0, 0.1, False)],
    ids=["as fast", "queued", "clocks have drifted"],
)
def test_only_requests_that_have_queued_wait_and_then_start_together(
    offset_s: float, pause_s: float, transit_s: float, waits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serve(order: Turns, after: int, sent_at: float, transit_s: float) -> None:
        monkeypatch.setattr(turns, "time", SimpleNamespace(monotonic=lambda: sent_at + offset_s + transit_s))
        async with order.take(Turn(b"burst", after, True, sent_at)):
            events.append(after)
            asyncio.get_running_loop().call_soon(events.append, "next iteration")

    async def main() -> None:
        order = Turns()
        await serve(order, 0, 1000.0, 0.001)
        await asyncio.sleep(0)
        events.clear()
        arrivals = (2, 1, 4, 3) if waits else (1, 2, 3, 4)
        tasks = [asyncio.create_task(serve(order, each, 1000.0 + pause_s, transit_s)) for each in arrivals]
        await asyncio.sleep(0)
        assert bool(events) != waits
        await asyncio.gather(*tasks)

    events: list[object] = []
    asyncio.run(main())
    assert events[:4] == [1, 2, 3, 4]
