"""The history is bounded, and entries are found by any of their names."""

from __future__ import annotations

from ray_sched.core.stats.history import MAX_FOUND, Ring, serving


def test_entries_are_found_by_name_and_the_oldest_are_dropped() -> None:
    ring = Ring(3)
    assert ring.since() is None
    for number in range(5):
        ring.note(float(number), ("all", f"n{number}"), "number {}", number)
    assert ring.since() == 2.0
    assert ring.about("n3") == [(3.0, "number 3")]
    assert ring.about("n1") == []
    assert [what for _, what in ring.about("all")] == ["number 2", "number 3", "number 4"]


def test_an_answer_has_only_the_latest_entries() -> None:
    ring = Ring(10 * MAX_FOUND)
    for number in range(5 * MAX_FOUND):
        ring.note(float(number), ("x",), "{}", number)
    assert len(ring.about("x")) == MAX_FOUND
    assert ring.about("x")[-1] == (5 * MAX_FOUND - 1, str(5 * MAX_FOUND - 1))


def test_entries_are_found_by_the_id_of_their_request() -> None:
    ring = Ring(10)
    with serving("r1"):
        ring.note(1.0, ("dag",), "DAG {} is created", "dag")
        with serving(""):
            ring.note(2.0, ("other",), "no request")
    ring.note(3.0, ("dag",), "DAG {} is deleted", "dag")
    assert ring.about("r1") == [(1.0, "DAG dag is created (request r1)")]
    assert ring.about("dag") == [(1.0, "DAG dag is created (request r1)"), (3.0, "DAG dag is deleted")]
    assert ring.about("other") == [(2.0, "no request")]
