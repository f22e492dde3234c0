"""Finds the files of a project that should not reach the store, where every client can read them.

Our own secrets are recognized at the start of a file, and are never sent. For other secrets there is only a
guess, so `--include` overrides it. Code is always sent, because the app would not start without it.
"""

from __future__ import annotations

import codecs
import contextlib
import fnmatch
import os
import re
import secrets
from collections.abc import Collection, Mapping
from typing import Final

from ray_sched.kvs.sqlite_connections import SUFFIXES
from ray_sched.wire.curve import GROUP

HEAD_BYTES: Final = 1 << 16
"""How much of a file is searched."""

_SECRET_KEY: Final = re.compile(rb'secret-key\s*=\s*"[^"\n]{40}"')
_HEX_TOKEN: Final = re.compile(rb"\s*[0-9a-f]{64}\s*")
_GROUP_PREFIX: Final = "rs_group_"
_GROUP_TOKEN: Final = re.compile(_GROUP_PREFIX.encode() + rb"[0-9a-f]{64}")
_MIN_TOKEN_BYTES: Final = 16
"""A shorter token, such as `secret`, would be found in harmless text."""
_CALL_TOKEN: Final = re.compile(rb"rs\.[A-Za-z0-9][\w-]{0,62}\.[\w-]{43}(?![\w-])")
_TOKEN_VARIABLE: Final = re.compile(rb"""(RAY_SCHED_WEB_TOKEN|RAY_AUTH_TOKEN)["']?[ \t]*[=:][ \t]*["']?\w""")
"""A variable with a value. `NAME=$OTHER` has none."""
_PRIVATE_KEY: Final = re.compile(
    rb"^[ \t]*(-----BEGIN [A-Z ]*PRIVATE KEY|PuTTY-User-Key-File)|PRIVATE KEY-----(\s|\\[rn])+[\w+/]",
    re.MULTILINE,
)
"""A key on lines of its own, or in a string. A script that only mentions the header has none."""

_SECRET_NAMES: Final = (
    ".env", ".env[._-]*", "*.env", ".envrc", ".netrc", ".pgpass", ".pypirc", ".npmrc", ".git-credentials",
    "*.key", "*.p12", "*.pfx", "*.jks", "credentials", "local_settings.py",
    *(
        f"{stem}.{suffix}"
        for stem in ("credentials", "secret", "secrets", ".secrets")
        for suffix in ("py", "json", "yaml", "yml", "toml", "ini", "cfg", "conf", "txt", "csv", "xml")
    ),
)  # fmt: skip
_DATABASE_NAMES: Final = ("*.db", "*.sqlite", "*.sqlite3", "*.duckdb", "*.rdb", "*.dump", "*.sql.gz")
_SAMPLES: Final = (".example", ".sample", ".template")
_BACKUP_MARKS: Final = re.compile(r"^#|(\.~\d+~|[~#]|\.(bak|backup|old|orig|save|tmp|sw[a-p]))+$")
"""What editors and people add to the name of a copy."""
DATABASE: Final = "a database"


def new_group_token() -> str:
    """Return a random token for a group. Its prefix identifies it in any file, on any machine."""
    return _GROUP_PREFIX + secrets.token_hex(32)


def known_tokens() -> dict[bytes, str]:
    """Return this user's tokens that have no prefix, each with its description."""
    tokens = {
        os.fsencode(os.environ.get("RAY_SCHED_WEB_TOKEN", "")): "the token of a group",
        os.fsencode(os.environ.get("RAY_AUTH_TOKEN", "")): "Ray's token",
    }
    with contextlib.suppress(OSError):
        file = os.environ.get("RAY_AUTH_TOKEN_PATH") or os.path.expanduser("~/.ray/auth_token")
        tokens[head_of(file).strip()] = "Ray's token"
    return {token: what for token, what in tokens.items() if len(token) >= _MIN_TOKEN_BYTES}


def token_in(head: bytes, known: Mapping[bytes, str]) -> str:
    """Return which of our tokens a text contains; "" if none. `known` is the result of `known_tokens`."""
    if _CALL_TOKEN.search(head):
        return "a call token"
    if _GROUP_TOKEN.search(head) or _TOKEN_VARIABLE.search(head):
        return "the token of a group"
    return next((what for token, what in known.items() if token in head), "")


def head_of(path: str) -> bytes:
    """Return the start of a file, as UTF-8 if it has a byte order mark. Raises OSError."""
    with open(path, "rb") as file:
        head = file.read(HEAD_BYTES)
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Windows PowerShell writes these
        return head.decode("utf-16", "replace").encode()
    return head.removeprefix(codecs.BOM_UTF8)


def own_secret(path: str, head: bytes, *, is_included: bool) -> str:
    """Return which of our files with a secret this is; "" if none. `head` is the start of its content.

    With `--include`, an app gets ZeroMQ keys of its own. Ours are always beside the group's public key.
    """
    folder, name = os.path.split(path)
    if _SECRET_KEY.search(head) and (not is_included or os.path.exists(f"{folder}/{GROUP}.key")):
        return "a secret access key"
    if name == "auth_token" and _HEX_TOKEN.fullmatch(head):
        return "Ray's token"
    if name.endswith("-token") and os.path.exists(path.removesuffix("-token")) and _HEX_TOKEN.fullmatch(head):
        return "the token of a group"
    if name.endswith((".yaml", ".yml", ".json")) and _sets_web_token(head):
        return "the token of a group"
    return ""


def _sets_web_token(content: bytes) -> bool:
    """Return whether a file has our setting `web.token`."""
    if b"token" not in content or b"web" not in content:
        return False
    import yaml  # slow to import

    try:
        settings = yaml.load(content, yaml.BaseLoader)
    except (yaml.YAMLError, RecursionError):
        return False
    if not isinstance(settings, dict):
        return False
    web = settings.get("web")
    return bool(settings.get("web.token") or (isinstance(web, dict) and web.get("token")))


def looks_like(path: str, head: bytes, declared: Collection[str]) -> str:
    """Return "a secret" or "a database" for a file that may be one, or a backup of one; else "".

    `declared` has the paths of the files that the user has called secret.
    """
    if not head:
        return ""
    originals = _originals_of(path)
    if database_of(path) or any(_is_database(each, head) for each in originals):
        return DATABASE
    has_key = _PRIVATE_KEY.search(head) or _SECRET_KEY.search(head)
    has_name = any(each in declared or _has_name(each, _SECRET_NAMES) for each in originals)
    return "a secret" if has_key or has_name else ""


def database_of(path: str) -> str:
    """Return the database to which a log or a journal belongs; "" for other files."""
    for suffix in (*SUFFIXES, ".wal"):  # the last is DuckDB's
        if path.endswith(suffix):
            main, head = path.removesuffix(suffix), b""
            with contextlib.suppress(OSError):
                head = head_of(main) if os.path.isfile(main) else b""
            return main if _is_database(main, head) else ""
    return ""


def _is_database(path: str, head: bytes) -> bool:
    return head.startswith(b"SQLite format 3\0") or _has_name(path, _DATABASE_NAMES)


def _has_name(path: str, patterns: tuple[str, ...]) -> bool:
    name = os.path.basename(path).lower()
    return not name.endswith(_SAMPLES) and any(fnmatch.fnmatchcase(name, each) for each in patterns)


def _originals_of(path: str) -> set[str]:
    """Return a path, and those of which it may be a backup. Vim also puts a dot before the name."""
    folder, name = os.path.split(path)
    original = _BACKUP_MARKS.sub("", name)
    if original == name:
        return {path}
    return {os.path.join(folder, each) for each in (name, original, original.removeprefix("."))}
