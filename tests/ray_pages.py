"""Reads what Ray serves over HTTP: metrics and the dashboard."""

from __future__ import annotations

from pathlib import Path
from urllib.request import Request, urlopen

from tests.waiting import WAIT_S


def ray_page(url: str) -> str:
    """Return a page of a Ray cluster that requires this user's token."""
    token = (Path.home() / ".ray" / "auth_token").read_text()
    with urlopen(Request(url, headers={"Authorization": f"Bearer {token}"}), timeout=WAIT_S) as response:
        text: str = response.read().decode()
    return text
