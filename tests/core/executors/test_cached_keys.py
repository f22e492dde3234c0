from __future__ import annotations

import pytest

from ray_sched.core.executors.cached_keys import CachedKeys
from tests.core.checks import check_cached_keys


def test_the_keys_of_an_address_are_replaced_together() -> None:
    keys = CachedKeys()
    assert keys.set("one", ["a", "b"])
    assert keys.set("two", ["b"])
    assert keys.set("one", ["b", "c"])
    assert not keys.set("one", ["c", "b"])
    assert keys.ips == {"b": {"one", "two"}, "c": {"one"}}
    assert keys.set("one", [])
    assert keys.ips == {"b": {"two"}}
    assert keys.all() == {"two": ["b"]}
    check_cached_keys(keys)


def test_the_keys_of_an_address_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("ray_sched.core.executors.cached_keys.MAX_KEYS", 3)
    keys = CachedKeys()
    keys.set("one", (f"k{number}" for number in range(10)))
    assert len(keys) == 3
