"""Detects a task whose sender and executor use different databases.

A test run is refused, because its tasks would change real data. Any other task runs, and the difference is
logged: a database may have moved to a new server while the task was waiting.
"""

from __future__ import annotations

import functools
import logging
import sys
import time
from typing import Final

from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS

from ray_sched.client.client import Client
from ray_sched.django.framework import IMMEDIATE_BACKEND
from ray_sched.django.logs import log_hourly
from ray_sched.releases import django_databases
from ray_sched.wire.apps_pb2 import DjangoDatabase
from ray_sched.wire.codec import parse

log = logging.getLogger("django.ray_sched_jobs")

REFRESH_S: Final = 600.0
"""A process describes its database again after this time, so that a failed description does not last."""
CONNECT_S: Final = 2.0
TEST_REMEDY: Final = (
    f'In your test settings, set TASKS["default"]["BACKEND"] = "{IMMEDIATE_BACKEND}". Or deploy an app that '
    "uses the test database."
)


def own_database() -> bytes:
    """Return this process's default database as a serialized `DjangoDatabase`; b"" if it has none."""
    address = django_databases.addresses().get(DEFAULT_DB_ALIAS)
    return b"" if address is None else _described(address, int(time.monotonic() / REFRESH_S))


@functools.lru_cache(maxsize=1)
def _described(address: str, period: int) -> bytes:
    [found] = django_databases.describe([DEFAULT_DB_ALIAS], CONNECT_S)
    return DjangoDatabase(alias=found.alias, address=address, identity=found.identity).SerializeToString()


def warn_of_other_database(of_sender: bytes) -> None:
    """On an executor: print a warning and log an error if a task's sender has used another database."""
    sender = parse(DjangoDatabase, of_sender)
    if not of_sender or django_databases.addresses().get(sender.alias) in (None, sender.address):
        return
    for line in django_databases.differences([sender], [parse(DjangoDatabase, own_database())], "its sender"):
        message = (
            f"a task runs on a different database than its sender ({line}): deploy the app with the sender's "
            "variables, for example with --env-file .env"
        )
        sys.stderr.write(f"warning: {message}\n")  # a failed job keeps its prints
        log_hourly(log, logging.ERROR, message)


def check_test_run(client: Client, function: str) -> None:
    """Raise ImproperlyConfigured if this is a test run, and the app of a task uses other databases."""
    if not django_databases.is_test_run() or not django_databases.addresses():
        return
    if (release := django_databases.live_release_of(function, client.release_messages())) is None:
        return
    refusal = f"a test must not send {function} to the app {release.app}"
    if not release.HasField("django"):
        raise ImproperlyConfigured(f"{refusal}, whose databases are unknown. {TEST_REMEDY}")
    if difference := django_databases.differences_from_test(release):
        raise ImproperlyConfigured(f"{refusal}, which uses another database ({difference}). {TEST_REMEDY}")
