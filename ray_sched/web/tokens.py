"""Call tokens: they call the functions and apps that they name, and read their own calls.

A token is `rs.NAME.SECRET`. The store has a record for each name, with the hash of the token. A secret has
256 random bits, so a fast hash is enough.

Each token has a random id, which is a part of the ids and idempotency keys of its calls. So a call's id shows
its owner, also after a restart, and no two callers share an idempotency key.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
import secrets
import time
from collections.abc import Iterable
from contextvars import ContextVar
from pathlib import Path
from typing import Final, NamedTuple

from ray_sched.cluster.launch.ray_cluster import first_value
from ray_sched.config import Config
from ray_sched.core.calls.programs import ID_LENGTH
from ray_sched.core.catalog.releases import SERVING, ReleaseTable, table_key
from ray_sched.errors import InvalidArgumentError
from ray_sched.kvs.client import KvsClient
from ray_sched.kvs.lattices import SetLattice
from ray_sched.kvs.watched import WatchedValues
from ray_sched.releases.secret_files import new_group_token
from ray_sched.wire.codec import check_name

RECORDS: Final = "ray_sched/tokens/"
"""Prefix of the store keys of records. The token's name follows."""
INDEX: Final = "ray_sched/token_names"
"""The store key of a set with all names that were ever used."""
REVOKED: Final = "ray_sched/revoked_tokens/"
"""Prefix of the store keys that mark revoked tokens for `ray-sched restore`. `NAME/ID` follows."""
_NAME: Final = re.compile(r"[A-Za-z0-9][\w-]{0,62}", re.ASCII)
_TOKEN: Final = re.compile(rf"rs\.({_NAME.pattern})\.[\w-]+", re.ASCII)
_CALL_ID: Final = re.compile(rf"\w{{{ID_LENGTH}}}-(t[0-9a-f]+)-\d+", re.ASCII)


class CallToken(NamedTuple):
    """What the store has of a token."""

    name: str
    id: str
    hash: str
    allowed: list[str]
    """Names of functions and apps."""
    created_at: float
    """In Unix seconds."""

    def owns(self, call_id: str) -> bool:
        found = _CALL_ID.fullmatch(call_id)
        return found is not None and found[1] == self.id

    def own_key(self, key: str) -> str:
        return f"{self.id}/{key}"


current: Final[ContextVar[CallToken | None]] = ContextVar("call token", default=None)
"""The token of the present request; None for the group's own token. `Access` sets it."""


def _hash(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def record_in(stored: bytes | None) -> CallToken | None:
    """Return the record in a value of the store, if it has one."""
    try:
        return CallToken(**json.loads(stored)) if stored else None
    except (ValueError, TypeError):  # somebody else has written it
        return None


# --- for the command line ---


def new_token(kvs: KvsClient, name: str, allowed: Iterable[str]) -> str:
    """Store the record of a new token, and return the token. Raises InvalidArgumentError, KvsError."""
    if not _NAME.fullmatch(name):
        raise InvalidArgumentError(
            f"a token name must have 1 to 63 of the characters A-Z a-z 0-9 _ -, got {name[:100]!r}"
        )
    names = sorted({check_name("a function or app", each) for each in allowed})
    if kvs.get_bytes(RECORDS + name):
        raise InvalidArgumentError(f"token {name!r} already exists: revoke it, or choose another name")
    token = f"rs.{name}.{secrets.token_urlsafe(32)}"
    record = CallToken(name, f"t{secrets.token_hex(8)}", _hash(token), names, time.time())
    kvs.put(INDEX, SetLattice(frozenset([name.encode()])))
    kvs.put_bytes(RECORDS + name, json.dumps(record._asdict()).encode())
    return token


def all_tokens(kvs: KvsClient) -> list[CallToken]:
    """Return the records, sorted by name. Raises KvsError."""
    index = kvs.get(INDEX)
    names = sorted(each.decode() for each in index.values) if isinstance(index, SetLattice) else []
    return [record for name in names if (record := record_in(kvs.get_bytes(RECORDS + name)))]


def revoke_token(kvs: KvsClient, name: str) -> None:
    """Remove a token. Raises InvalidArgumentError if there is no such token, and KvsError."""
    if not _NAME.fullmatch(name) or not (stored := kvs.get_bytes(RECORDS + name)):
        raise InvalidArgumentError(
            f"there is no token {name[:100]!r}: `ray-sched token list` lists the tokens"
        )
    kvs.remove(RECORDS + name)
    if (record := record_in(stored)) is not None:
        kvs.put_bytes(f"{REVOKED}{name}/{record.id}", b"1")


# --- for the server ---


def group_token(config: Config) -> str:
    """Return the group's own token. A persistent group keeps it beside its store. Raises ConfigError."""
    return config.web.token or first_value(Path(f"{config.kvs.path}-token"), new_group_token())


class CallTokens:
    """Checks call tokens, in the thread of the event loop. All methods raise KvsError, TimedOutError."""

    def __init__(self, config: Config, kvs: KvsClient) -> None:
        self._records = WatchedValues(kvs, config.kvs_host, record_in)
        self._apps = WatchedValues(kvs, config.kvs_host, _apps_by_function)
        self._apps_key = table_key(config.kvs.host, config.group_of_apps)

    async def find(self, token: str) -> CallToken | None:
        """Return the record of a valid token."""
        found = _TOKEN.fullmatch(token)
        record = None if found is None else await self._records.get(RECORDS + found[1])
        return record if record is not None and hmac.compare_digest(record.hash, _hash(token)) else None

    async def may_call(self, token: CallToken, function: str) -> bool:
        if function in token.allowed:
            return True
        return (await self._apps.get(self._apps_key)).get(function) in token.allowed


def _apps_by_function(stored: bytes | None) -> dict[str, str]:
    return {function.name: release.app for release, function in ReleaseTable(stored).functions(SERVING)}
