"""Keeps the functions of a local group from undermining a test's transaction.

`TestCase` and pytest-django's plain `django_db` never commit. A function runs in another thread, which has
its own connection. So it would not see the test's rows, and its own rows would outlive the test.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

from django import db
from django.core.exceptions import ImproperlyConfigured
from django.db.backends.signals import connection_created

from ray_sched.django.django_internals import is_in_test_case
from ray_sched.runtime import nesting

_of_tests: Final[dict[str, dict[str, Any]]] = {}
"""The connections of the thread that has started each group: by the group's address, and by alias."""


@contextlib.contextmanager
def guarded_connections(address: str) -> Iterator[None]:
    """Refuse a group's queries while this thread is in a test's transaction. Then close its connections."""
    of_functions: set[Any] = set()

    def on_connect(connection: Any, **others: Any) -> None:
        if (home := nesting.thread_home()) is not None and home.host == address:
            of_functions.add(connection)
            # The check stays: the thread of `sync_to_async` keeps its connection to SQLite for later tests.
            if _check_query not in connection.execute_wrappers:
                connection.execute_wrappers.insert(0, _check_query)  # `execute_wrapper` removes the last one

    of_test = _of_tests[address] = {}
    for alias in db.connections:
        with contextlib.suppress(ImproperlyConfigured):  # the tests may not need its driver
            of_test[alias] = db.connections[alias]
    connection_created.connect(on_connect)
    try:
        yield
    finally:
        connection_created.disconnect(on_connect)
        del _of_tests[address]
        for connection in of_functions - {*of_test.values()}:
            _close_in_this_thread(connection)


def _check_query(execute: Callable[..., Any], sql: str, parameters: Any, many: bool, context: Any) -> Any:
    home, own = nesting.thread_home(), context["connection"]
    of_test = _of_tests.get(home.host if home else "", {}).get(own.alias, own)
    if of_test is not own and is_in_test_case(of_test):  # a project may share the test's connection
        raise ImproperlyConfigured(
            "a job has its own database connection, so it cannot take part in the test's transaction: use "
            "@pytest.mark.django_db(transaction=True), or Django's TransactionTestCase"
        )
    return execute(sql, parameters, many, context)


def _close_in_this_thread(connection: Any) -> None:
    """An open connection would keep PostgreSQL from dropping the test's database."""
    connection.inc_thread_sharing()
    with contextlib.suppress(db.Error):
        connection.close()
    connection.dec_thread_sharing()
