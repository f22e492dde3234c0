from hypothesis import given
from hypothesis import strategies as st

from ray_sched.core.calls.unreceived_calls import PLACES, unreceived

INGRESS = 7 << 32


def test_overtaken_and_later_calls_are_missing():
    missing, _ = unreceived([INGRESS + 1, INGRESS + 3])
    assert sorted(missing)[:3] == [INGRESS + 2, INGRESS + 4, INGRESS + 5]
    assert unreceived([]) == (set(), [])


@given(st.sets(st.integers(INGRESS + 1, INGRESS + 3 * PLACES), min_size=1))
def test_neither_received_nor_new_calls_are_missing(received):
    missing, (end,) = unreceived({number % PLACES: number for number in sorted(received)}.values())
    assert not missing & received and max(missing) <= end
    assert not unreceived([end])[0] & received, "also if the next process dies, too"
