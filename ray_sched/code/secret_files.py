"""Finds the files of a project that should not reach the store, where every client can read them.

Our own secrets are recognized at the start of a file, and are never sent. For other secrets there is only a
guess, so `--include` overrides it. Code is always sent, because the app would not start without it.
"""

from __future__ import annotations

import codecs
import fnmatch
import os
import re
from typing import Final

from ray_sched.wire.curve import GROUP

HEAD_BYTES: Final = 1 << 16
"""How much of a file is searched."""

_SECRET_KEY: Final = re.compile(rb'secret-key\s*=\s*"[^"\n]{40}"')
_HEX_TOKEN: Final = re.compile(rb"\s*[0-9a-f]{64}\s*")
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
DATABASE: Final = "a database"


def head_of(path: str) -> bytes:
    """Return the start of a file, as UTF-8 if it has a byte order mark. Raises OSError."""
    with open(path, "rb") as file:
        head = file.read(HEAD_BYTES)
    if head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # Windows PowerShell writes these
        return head.decode("utf-16", "replace").encode()
    return head.removeprefix(codecs.BOM_UTF8)


def own_secret(path: str, head: bytes, *, is_included: bool) -> str:
    """Return which of our secrets a file has; "" if it has none. `head` is the start of its content.

    With `--include`, an app gets ZeroMQ keys of its own. Ours are always beside the group's public key.
    """
    folder, name = os.path.split(path)
    if _SECRET_KEY.search(head) and (not is_included or os.path.exists(f"{folder}/{GROUP}.key")):
        return "a secret access key"
    if name == "auth_token" and _HEX_TOKEN.fullmatch(head):
        return "Ray's token"
    if name.endswith("-token") and os.path.exists(path.removesuffix("-token")) and _HEX_TOKEN.fullmatch(head):
        return "the token of a group"
    if _CALL_TOKEN.search(head):
        return "a call token"
    if _TOKEN_VARIABLE.search(head) or (name.endswith((".yaml", ".yml", ".json")) and _sets_web_token(head)):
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


def looks_like(path: str, head: bytes) -> str:
    """Return "a secret" or "a database" for a file that may be one; else ""."""
    name = os.path.basename(path).lower()

    def has_name(patterns: tuple[str, ...]) -> bool:
        return not name.endswith(_SAMPLES) and any(fnmatch.fnmatchcase(name, each) for each in patterns)

    if not head:
        return ""
    if head.startswith(b"SQLite format 3\0") or has_name(_DATABASE_NAMES):
        return DATABASE
    has_secret = any(each.search(head) for each in (_PRIVATE_KEY, _SECRET_KEY, _CALL_TOKEN, _TOKEN_VARIABLE))
    return "a secret" if has_secret or has_name(_SECRET_NAMES) else ""
