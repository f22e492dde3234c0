"""`ray-sched up --join HOST`: takes the primary and the store from a running member."""

from __future__ import annotations

import contextlib
from typing import Final, NoReturn

from ray_sched.client.connecting import open_connection
from ray_sched.client.peers.greeting import Greeting
from ray_sched.client.transport.addresses import hosts_in, resolve
from ray_sched.config import Config
from ray_sched.errors import ConfigError, NotRunningError
from ray_sched.wire.curve import Keys
from ray_sched.wire.message_types import ANNA
from ray_sched.wire.versions import PYTHON, Versions

JOIN_S: Final = 20.0
"""Time that the member has to answer. It may be starting, too."""


def joined(config: Config) -> Config:
    """Return the settings of a member, as its actors get them. Raises ConfigError, NotRunningError."""
    _check_alone(config)
    keys = Keys.of_group(config.security.curve)
    try:
        connection, greeting = open_connection(config.join, "", keys, JOIN_S, spreads=False)
    except NotRunningError as error:
        raise NotRunningError(f"cannot join {config.join}: {str(error).partition(': is the')[0]}") from None
    with contextlib.closing(connection):
        return with_greeting(config, greeting)


def with_greeting(config: Config, greeting: Greeting) -> Config:
    """Return the settings for the system of the member that has sent a greeting. Raises ConfigError."""
    member, versions = greeting.membership, Versions.parse(greeting.about)
    if not member.group or versions is None:
        _refuse(config, "it is a Cloudburst scheduler; use gossip.peers")
    if versions.python != PYTHON:
        _refuse(config, f"it runs Python {versions.python}, and this group runs {PYTHON}")
    if member.address.startswith("127.") != config.host.startswith("127."):
        _refuse(
            config,
            f"{member.address} and {config.host} cannot reach each other; set --host to a reachable address",
        )
    if greeting.users and not config.user_ids:
        _refuse(config, "it is private, and this group would let other users in; add --private")
    if config.group_name == member.group:
        _refuse(
            config, f"its primary has the same name as this group, {member.group!r}; change the setting group"
        )
    store = greeting.kvs_address if ANNA in greeting.about.split() else "embedded"
    if config.kvs.host not in ("embedded", store):
        _refuse(config, f"its store is {store}, not {config.kvs.host}; omit --kvs")
    primary = member.primary or _lasting_name(config.join, member.address)
    return config.replace(join=primary, primary_group=member.group, **{"kvs.host": store})


def _lasting_name(hosts: str, address: str) -> str:
    """Replace the IP in the primary's address by its hostname in `hosts`, if any: the IP may change."""
    ip, colon, port = address.partition(":")
    names = [host.partition(":")[0] for host in hosts_in(hosts)]
    return next((name for name in names if resolve([name]) == [ip]), ip) + colon + port


def _check_alone(config: Config) -> None:
    if config.kvs.path:
        _refuse(config, "the primary persists the store and the jobs; omit --kvs-path")
    if config.paused:
        _refuse(config, "the primary owns the jobs; omit --paused, and run `ray-sched pause --all-jobs`")
    if config.executor.scheduler_ips:
        _refuse(config, "a member's executors report only to that member; omit executor.scheduler_ips")
    if resolve(hosts_in(config.join)) in ([config.host], [config.address]):
        _refuse(config, "that is this group's own address; choose another --host")


def _refuse(config: Config, reason: str) -> NoReturn:
    raise ConfigError(f"cannot join {config.join}: {reason}")
