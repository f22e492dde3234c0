"""A bounded dictionary evicts its oldest entry."""

from ray_sched.core.bounded_dict import BoundedDict


def test_the_oldest_entry_is_evicted_even_if_it_was_assigned_again() -> None:
    entries = BoundedDict[str, int](2)
    for number, key in enumerate("abac"):
        entries[key] = number
    assert [*entries.items()] == [("b", 1), ("c", 3)]


def test_an_entry_that_was_moved_to_the_end_stays() -> None:
    entries = BoundedDict[str, None](2)
    entries["a"] = entries["b"] = None
    entries.move_to_end("a")
    entries["c"] = None
    assert [*entries] == ["a", "c"]
