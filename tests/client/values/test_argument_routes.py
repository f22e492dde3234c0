"""The choice of a large argument's route, and its fallbacks."""

from __future__ import annotations

import itertools
from typing import get_args

import pytest

from ray_sched.client.values.argument_routes import (
    TRANSITIONS,
    ArgumentRoute,
    CallType,
    Event,
    Files,
    Size,
    Store,
    choose_route,
)

TABLE = """
plain           | remote/local        | *          | *               | files
plain           | none                | now        | *               | store
plain           | none                | none/later | *               | message
result key      | local               | *          | *               | files
result key      | none/remote         | now        | fits            | store
result key      | none/remote         | none/later | fits            | message
idempotency key | none/remote/local   | now        | fits            | store
idempotency key | none/remote/local   | none/later | fits            | message
idempotency key | local               | now        | exceeds message | store
idempotency key | local               | none/later | exceeds message | files
idempotency key | local               | *          | exceeds store   | files
job             | *                   | now        | *               | store
job             | *                   | later      | *               | message, then store
job             | *                   | none       | *               | message
"""
"""The call, its files, the store, its size, and the route."""


@pytest.mark.parametrize("row", TABLE.strip().splitlines(), ids=lambda row: " ".join(row.split()))
def test_the_first_route(row: str) -> None:
    *cells, route = (cell.strip() for cell in row.split("|"))
    columns = zip(cells, (CallType, Files, Store, Size), strict=True)
    cases = itertools.product(*(get_args(type) if cell == "*" else cell.split("/") for cell, type in columns))
    assert {choose_route(*case) for case in cases} == {route}


@pytest.mark.parametrize(
    ("route", "event", "expected"),
    [
        ("files", "release files", "store"),
        ("store", "release files", "store"),
        ("message", "release files", "message"),
        ("message, then store", "accepted", "store"),
        ("message", "accepted", "message"),
        ("files", "upload failed", "message"),
        ("message, then store", "upload failed", "message"),
        *[(route, "send inline", "message") for route in get_args(ArgumentRoute)],
    ],
)
def test_the_fallbacks(route: ArgumentRoute, event: Event, expected: ArgumentRoute) -> None:
    before, after = TRANSITIONS[event]
    assert (after if route in before else route) == expected


def test_each_upload_has_a_fallback() -> None:
    uploads = {route for before, after in TRANSITIONS.values() if after == "store" for route in before}
    assert uploads == {*TRANSITIONS["upload failed"].before}
