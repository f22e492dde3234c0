"""All uses of Django's private and undocumented attributes. A Django without them is refused.

Django has no public way to read the `on_commit` hooks or the savepoints of a connection. An entry of its list
`run_on_commit` has the savepoints whose rollback removes it, the hook, and whether the hook is robust.
"""

from collections.abc import Callable
from typing import Any, Final

import django

RETURN_VALUE: Final = "_return_value"
"""The field of a `TaskResult` that a backend sets. The public `return_value` is read-only."""
_ATTRIBUTES: Final = ("in_atomic_block", "run_on_commit", "savepoint_ids", "savepoint_state")


def is_in_transaction(connection: Any) -> bool:
    """Return whether a connection is within `transaction.atomic`. Raises ImportError for another Django."""
    if not all(hasattr(connection, name) for name in _ATTRIBUTES):
        raise ImportError(
            f"ray_sched does not support Django {django.__version__}: pip install 'ray-sched[django]'"
        )
    return bool(connection.in_atomic_block)


def is_in_test_case(connection: Any) -> bool:
    """Return whether a connection is in the transaction that `TestCase` rolls back after each test."""
    return any(block._from_testcase for block in connection.atomic_blocks.copy())


def commit_hooks(connection: Any, *, only_last: bool = False) -> list[Any]:
    """Return the hooks that will run when a connection's transaction commits."""
    return [hook for _, hook, _ in connection.run_on_commit[-1 if only_last else 0 :]]


def savepoints(connection: Any) -> tuple[set[str], int]:
    """Return a value that changes whenever a savepoint of a connection begins or ends."""
    return {*filter(None, connection.savepoint_ids)}, connection.savepoint_state


def add_commit_hook(connection: Any, hook: Callable[[], None]) -> None:
    """Add a hook as `on_commit` does, but let the rollback of any earlier savepoint remove it."""
    connection.on_commit(hook)
    ids, *rest = connection.run_on_commit[-1]
    connection.run_on_commit[-1] = _EarlierSavepoints(connection, ids), *rest


class _EarlierSavepoints(set[str]):
    """The savepoints whose rollback removes a hook.

    Django names only those of `atomic`. This also has those of `transaction.savepoint()`, whose ids end with
    a rising number.
    """

    def __init__(self, connection: Any, ids: set[str]) -> None:
        super().__init__(ids)
        self._connection, self._latest = connection, connection.savepoint_state

    def __contains__(self, id: object) -> bool:
        number = str(id).rpartition("_x")[2]
        is_numbered = number.isdecimal() and self._connection.savepoint_state >= self._latest  # not reset
        return super().__contains__(id) or (is_numbered and int(number) <= self._latest)
