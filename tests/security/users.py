"""A second Unix user, for tests that run as root."""

from __future__ import annotations

import ctypes
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import pytest

STRANGER: Final = 54321
FRIEND: Final = 54322
"""Two user ids without a name."""

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")


@contextmanager
def sockets_of(user: int) -> Iterator[None]:
    """Give the new sockets of this thread, and of the threads that it starts, to another user."""
    libc = ctypes.CDLL(None)
    libc.setfsuid(user)
    try:
        yield
    finally:
        libc.setfsuid(0)


def connection_of(user: int, address: tuple[str, int], family: int = socket.AF_INET) -> socket.socket:
    with sockets_of(user):
        connection = socket.socket(family)
    connection.connect(address)
    return connection
