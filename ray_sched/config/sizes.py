"""Sizes as people write them."""

from __future__ import annotations

import re
from decimal import Decimal


def bytes_in(size: object) -> int:
    """Return the bytes of a number, or of a text such as "16GiB". A ValueError says what is allowed."""
    found = re.fullmatch(r"(\d+\.?\d*(?:e\+?\d\d?)?) ?(?:([kmgt])(i?))?b?", str(size).strip().lower())
    if found is None:
        raise ValueError("a number of bytes, or a size such as 500MB or 16GiB")
    number, prefix, is_binary = found.groups()
    return int(Decimal(number) * (1024 if is_binary else 1000) ** " kmgt".index(prefix or " "))


def size_text(size: int) -> str:
    """Return a number of bytes as a text such as "4.1 MB"."""
    for unit, factor in (("GB", 10**9), ("MB", 10**6), ("kB", 10**3)):
        if size >= factor:
            return f"{size / factor:.1f} {unit}"
    return f"{size} B"
