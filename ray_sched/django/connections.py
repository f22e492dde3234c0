"""Database connections, and Django's other state of a thread, that last for one attempt."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from asgiref.sync import sync_to_async
from django import db, urls
from django.utils import timezone, translation

from ray_sched.django.django_internals import is_in_transaction
from ray_sched.runtime.around import outermost


def _set_language(language: str | None) -> None:
    if language is None:
        translation.deactivate_all()
    else:
        translation.activate(language)


_STATE: Final[tuple[tuple[Callable[[], Any], Callable[[Any], None]], ...]] = (
    (translation.get_language, _set_language),
    (timezone.get_current_timezone, timezone.activate),
    (urls.get_urlconf, urls.set_urlconf),
    (urls.get_script_prefix, urls.set_script_prefix),
)
"""How to get and set each value that Django keeps for a thread. A task of asyncio has its own values."""


@outermost
def fresh_connections() -> _FreshConnections:
    """Return a context with new database connections, so that one that has broken harms no later attempt.

    At its end, the context also restores the language, the time zone, the URLconf and the script prefix.
    Tasks get it by themselves. For other functions, also async ones, give it as `around`. A connection within
    `transaction.atomic` stays open.
    """
    return _FreshConnections()


class _FreshConnections:
    def __enter__(self) -> None:
        self._before = [get() for get, _ in _STATE]
        _close()

    def __exit__(self, *error: object) -> None:
        for (get, restore), before in zip(_STATE, self._before, strict=True):
            if get() != before:
                restore(before)
        _close()

    async def __aenter__(self) -> None:
        await sync_to_async(_close)()  # in the thread that runs the queries of async code

    async def __aexit__(self, *error: object) -> None:
        await sync_to_async(_close)()


def _close() -> None:
    for connection in db.connections.all(initialized_only=True):
        if not is_in_transaction(connection):
            connection.close()
    db.reset_queries()  # with DEBUG, the list would grow
