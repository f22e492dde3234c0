"""The settings that `--join` takes from a greeting, and what it refuses."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.client.peers.greeting import Greeting
from ray_sched.cluster.launch.joining import joined, with_greeting
from ray_sched.config import Config
from ray_sched.errors import ConfigError
from ray_sched.wire.membership import Membership
from ray_sched.wire.message_types import USERS
from ray_sched.wire.versions import Versions

CONFIG = Config(host="127.0.0.3", join="localhost")
PRIMARY = Membership("127.0.0.1", group="first")


def greeting(member: Membership = PRIMARY, store: str = "127.0.0.1", words: str = "") -> Greeting:
    return Greeting(store, f"{Versions.here()} {member} {words}")


def test_a_member_keeps_the_primary_s_name_and_uses_its_store() -> None:
    config = with_greeting(CONFIG, greeting())
    assert (config.join, config.kvs_host, config.group_of_apps) == ("localhost", "localhost", "first")
    assert not config.has_own_store


def test_any_member_names_the_primary_and_an_anna() -> None:
    second = Membership("127.0.0.1", "127.0.0.2:31000", group="first")
    config = with_greeting(CONFIG, greeting(second, "127.0.0.9", "anna"))
    assert (config.join, config.kvs.host) == ("127.0.0.2:31000", "127.0.0.9")


@pytest.mark.parametrize(
    ("changes", "sent", "reason"),
    [
        ({}, greeting(Membership()), "is a Cloudburst scheduler"),
        ({}, Greeting("127.0.0.1", f"2.7 0.5.0 {PRIMARY}"), "Python 2.7"),
        ({}, greeting(PRIMARY._replace(address="192.0.2.1")), "cannot reach each other"),
        ({"security.private": False}, greeting(words=f"{USERS}0"), "add --private"),
        ({"group": "first"}, greeting(), "same name as this group"),
        ({"kvs.host": "127.0.0.9"}, greeting(), "omit --kvs"),
    ],
)
def test_a_group_that_does_not_fit_is_refused(changes: dict[str, Any], sent: Greeting, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        with_greeting(CONFIG.replace(**changes), sent)


@pytest.mark.parametrize(
    "changes", [{"kvs.path": "store.db"}, {"executor.scheduler_ips": ("127.0.0.1",)}, {"host": "127.0.0.1"}]
)
def test_settings_that_contradict_joining_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match="cannot join localhost"):
        joined(CONFIG.replace(**changes))
