"""Describes and compares the databases of Django projects. Functions that read settings need Django.

Two descriptions are of one database if their addresses or their identities are equal. The identity comes from
the server, so it is the same behind a proxy such as pgbouncer.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from ray_sched.wire.apps_pb2 import AppRelease, DjangoDatabase, DjangoProject

CONNECT_S: Final = 10.0
"""The time-out for a description. A database that does not answer gets one with an error."""
OUTBOX_APP: Final = "ray_sched.django"
OUTBOX_TABLE: Final = "ray_sched_outbox"
OUTPUT_MARK: Final = "ray_sched databases: "
_IDENTITY_QUERIES: Final = {
    "postgresql": "SELECT system_identifier, current_database(), current_schema() FROM pg_control_system()",
    "mysql": "SELECT @@hostname, @@port, DATABASE()",
}


def addresses() -> dict[str, str]:
    """Return the address of each configured database by its alias. This opens no connection."""
    from django.db import connections

    found = {alias: _address_of(settings) for alias, settings in connections.settings.items()}
    return {alias: address for alias, address in found.items() if not address.startswith("dummy:")}


def _address_of(settings: Mapping[str, Any]) -> str:
    engine = settings["ENGINE"].rpartition(".")[2]
    name = str(settings["NAME"] or settings["OPTIONS"].get("service", ""))
    if engine in ("sqlite3", "spatialite"):
        return f"sqlite://{os.path.realpath(name) if _is_file(name) else name}"
    port = f":{settings['PORT']}" if settings["PORT"] else ""
    # Some engines take a URL with a password as their host or name.
    address = f"{engine}://" + re.sub(r"^.*@", "", f"{settings['HOST']}{port}/{name}")
    schemas = re.search(r"search_path=\S+", str(settings["OPTIONS"].get("options", "")))
    return f"{address}?{schemas[0]}" if schemas else address


def _is_file(sqlite_name: str) -> bool:
    return sqlite_name != ":memory:" and not sqlite_name.startswith("file:")


def outbox_alias() -> str:
    """Return the alias of the database to which Django writes the outbox; "" if the project has none."""
    from django import db
    from django.apps import apps

    if not apps.is_installed(OUTBOX_APP):
        return ""
    return str(db.router.db_for_write(apps.get_model("ray_sched.OutboxRow")))


def describe(aliases: Iterable[str], timeout_s: float = CONNECT_S) -> list[DjangoDatabase]:
    """Describe configured databases. Each gets its own thread and connection, outside of any transaction."""
    known, outbox, deadline = addresses(), outbox_alias(), time.monotonic() + timeout_s
    silent = f"no response within {timeout_s:g} s"
    found = {alias: DjangoDatabase(alias=alias, address=known[alias], error=silent) for alias in aliases}

    def inspect(alias: str) -> None:
        found[alias] = _inspect(DjangoDatabase(alias=alias, address=known[alias]), has_outbox=alias == outbox)

    threads = [threading.Thread(target=inspect, args=(alias,), daemon=True) for alias in found]
    with contextlib.suppress(RuntimeError):  # the program is exiting
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(max(0.0, deadline - time.monotonic()))
    return [*found.values()]


def _inspect(database: DjangoDatabase, *, has_outbox: bool) -> DjangoDatabase:
    from django import db

    settings = db.connections.settings[database.alias]
    try:
        connection = db.connections[database.alias]
        if connection.vendor == "sqlite" and _is_file(name := str(settings["NAME"])):
            if not os.path.exists(name):  # a connection would create it
                database.lacks_outbox = has_outbox
                return database
            database.identity = "{0.st_dev}/{0.st_ino}".format(os.stat(name))
        with contextlib.closing(connection), connection.cursor() as cursor:
            database.lacks_outbox = has_outbox and OUTBOX_TABLE not in connection.introspection.table_names()
            if query := _IDENTITY_QUERIES.get(connection.vendor):
                with contextlib.suppress(db.Error):  # the server may forbid it
                    cursor.execute(query)
                    database.identity = "/".join(map(str, cursor.fetchone()))
    except Exception as error:  # drivers and test runners raise their own errors
        text = f"{type(error).__name__}: {error}".partition("\n")[0]
        database.error = text.replace(str(settings["PASSWORD"]), "***") if settings["PASSWORD"] else text
    return database


def is_same(first: DjangoDatabase, second: DjangoDatabase) -> bool:
    return first.address == second.address or (bool(first.identity) and first.identity == second.identity)


def differences(own: Sequence[DjangoDatabase], of_app: Sequence[DjangoDatabase], owner: str) -> list[str]:
    """Return a line for each alias that names two databases. `owner` says who uses the `own` ones."""
    by_alias = {each.alias: each for each in of_app}
    return [
        f"{each.alias}: {owner} uses {each.address}, and the executors use {other.address}"
        for each in own
        if (other := by_alias.get(each.alias)) is not None and not is_same(each, other)
    ]


def is_test_run() -> bool:
    """Return whether Django's test environment is set up, as by `manage.py test` and pytest-django."""
    return "django.test.utils" in sys.modules and hasattr(sys.modules.get("django.core.mail"), "outbox")


def live_release_of(function: str, releases: Iterable[AppRelease]) -> AppRelease | None:
    live = (each for each in releases if each.state == AppRelease.SERVING)
    return next((each for each in live if any(one.name == function for one in each.functions)), None)


def differences_from_test(release: AppRelease) -> str:
    """Return how the databases of a release differ from those of this test run; "" if they do not."""
    own, of_app = addresses(), release.django.databases
    doubtful = [each.alias for each in of_app if own.get(each.alias, each.address) != each.address]
    return "; ".join(differences(describe(doubtful), of_app, "the test"))


def print_databases() -> None:
    """Print this project's databases for `ray-sched deploy`, which runs this in `manage.py shell`."""
    project = DjangoProject(databases=describe(addresses()))
    sys.stdout.write(f"\n{OUTPUT_MARK}{project.SerializeToString().hex()}\n")
