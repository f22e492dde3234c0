"""The names that clients generate for private functions: `title~version-key-code`.

The version is the hash of the function's whole message. For the key see `catalog/process_keys.py`. The last
part is a hash of the code alone, and may be missing.
"""

from __future__ import annotations

import re
from typing import Final

GENERATED_MARK: Final = "~"
"""Separates a readable name from a hash in the names that clients generate for functions and DAGs."""
HALF: Final = 8
"""The number of hexadecimal digits in each half of a program's key."""
KEY: Final = rf"[0-9a-f]{{{2 * HALF}}}"

_PARTS: Final = re.compile(rf"{GENERATED_MARK}([0-9a-f]+)-({KEY})(-?)")


def generated_name(title: str, digest: str, key: str, code: str = "") -> str:
    return f"{title}{GENERATED_MARK}{digest[:12]}-{key}{code and '-'}{code[:6]}"


def key_in(function: str) -> str:
    """Return the process key in a name; "" if it has none."""
    found = _PARTS.search(function)
    return found[2] if found else ""


def without_version(function: str) -> str:
    """Return a name that the versions of a function have in common if they differ only in their values."""
    found = _PARTS.search(function)
    return function[: found.start(1)] + function[found.end(1) :] if found and found[3] else function
