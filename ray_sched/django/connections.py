"""Database connections that last for one attempt."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from django import db


@contextlib.contextmanager
def fresh_connections() -> Iterator[None]:
    """Let a block use new database connections, so that one that has broken harms no later attempt.

    Tasks get this by themselves. For other functions, give it as `around`. A connection within
    `transaction.atomic` stays open.
    """
    _close()
    try:
        yield
    finally:
        _close()
        db.reset_queries()  # with DEBUG, the list would grow


def _close() -> None:
    for connection in db.connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()
