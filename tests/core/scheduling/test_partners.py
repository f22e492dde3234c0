"""The executors of nameless releases share the resources of ordinary ones."""

from __future__ import annotations

from ray_sched.core.scheduling.partners import best_partner, needed_with_releases


def test_replicas_have_different_partners_and_models_spread_out() -> None:
    assert best_partner("new", "ab", [("old", "a")]) == "b"
    assert best_partner("new", "ab", [("old", "a"), ("other", "a"), ("new", "b")]) == "a"
    assert best_partner("new", "a", [("new", "a")]) == ""


def test_idle_releases_share_partners_and_busy_ones_need_their_own() -> None:
    assert needed_with_releases(0, {"f": 2, "g": 1}, {}) == 2
    assert needed_with_releases(1, {"f": 2, "g": 1}, {"f": 2, "g": 9}) == 4
    assert needed_with_releases(3, {}, {"f": 2}) == 3
