"""Database connections that last for one attempt."""

from __future__ import annotations

from asgiref.sync import sync_to_async
from django import db


def fresh_connections() -> _FreshConnections:
    """Return a context with new database connections, so that one that has broken harms no later attempt.

    Tasks get this by themselves. For other functions, also async ones, give it as `around`. A connection
    within `transaction.atomic` stays open.
    """
    return _FreshConnections()


class _FreshConnections:
    def __enter__(self) -> None:
        _close()

    def __exit__(self, *error: object) -> None:
        _close()

    async def __aenter__(self) -> None:
        await sync_to_async(_close)()  # in the thread that runs the queries of async code

    async def __aexit__(self, *error: object) -> None:
        await sync_to_async(_close)()


def _close() -> None:
    for connection in db.connections.all(initialized_only=True):
        if not connection.in_atomic_block:
            connection.close()
    db.reset_queries()  # with DEBUG, the list would grow
