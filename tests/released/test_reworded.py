"""The section `reworded` of `releases.yaml`, and how the runner applies it."""

from tests.released.__main__ import RELEASES, REWORDED, reworded


def test_the_longest_phrase_wins_and_nothing_is_replaced_twice() -> None:
    phrases = {"room": "capacity", "no room (.*)": r"none \1", "capacity": "size"}
    assert reworded("no room (.*), room, capacity", phrases) == r"none \1, capacity, size"


def test_the_section_has_only_changed_phrases_and_is_no_release() -> None:
    assert all(isinstance(new, str) and old and old != new for old, new in REWORDED.items())
    assert all("commit" in release for release in RELEASES.values())
