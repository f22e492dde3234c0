"""Finds the tasks of a Django project, the modules that may have some, and its databases."""

from __future__ import annotations

import contextlib
import importlib
import pkgutil
import sys
from collections.abc import Iterator
from typing import Any

from ray_sched.errors import DeployError
from ray_sched.releases import django_databases
from ray_sched.wire.apps_pb2 import DjangoProject


def set_up_django() -> None:
    """Call `django.setup()`. Raises DeployError if Django is missing, and what the project raises."""
    try:
        import django
    except ModuleNotFoundError as error:
        raise DeployError(
            'install Django where the executors run: pip install "ray-sched[django]"'
        ) from error
    django.setup()


def task_modules() -> Iterator[str]:
    """Yield the module `tasks` of each installed app with its submodules, and then the project's URLs.

    The URLs import the views, and so the tasks that web workers find in other modules.
    """
    from django.apps import apps
    from django.conf import settings
    from django.utils.module_loading import module_has_submodule

    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            yield from _with_submodules(f"{app.name}.tasks")
    if isinstance(urls := getattr(settings, "ROOT_URLCONF", None), str):
        yield urls


def declare_tasks() -> None:
    """Declare all imported tasks, if the release is a Django project that uses ray_sched's task backend."""
    if (backend := _own_backend()) is not None:
        backend.declare_tasks()


def describe_project() -> bytes | None:
    """Return a serialized `DjangoProject`; None if the release has not called `django.setup()`."""
    if not getattr(getattr(sys.modules.get("django.apps"), "apps", None), "ready", False):
        return None
    from django.conf import settings

    backend = _own_backend()
    queues = {} if backend is None else backend.queue_settings()
    return DjangoProject(
        databases=django_databases.describe(django_databases.addresses()),
        queues=sorted(queues),
        queue_settings=queues,
        time_zone=settings.TIME_ZONE,
        has_outbox=bool(django_databases.outbox_alias()),
        outbox_error="" if backend is None else backend.outbox_error(),
    ).SerializeToString()


def close_connections() -> None:
    """Close this thread's connections to Django's databases and caches, as Django does after a request."""
    if (db := sys.modules.get("django.db")) is not None:
        with contextlib.suppress(Exception):  # Django has no settings, or a connection is broken
            db.connections.close_all()
    if (cache := sys.modules.get("django.core.cache")) is not None:
        with contextlib.suppress(Exception):
            cache.caches.close_all()


def _own_backend() -> Any:
    """Return the class of ray_sched's task backend if the project's settings name it, and otherwise None."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return None
    from django.utils.module_loading import import_string

    for backend in getattr(settings, "TASKS", {}).values():
        with contextlib.suppress(ImportError, KeyError):  # Django reports that when a task uses the backend
            if hasattr(found := import_string(backend["BACKEND"]), "declare_tasks"):
                return found
    return None


def _with_submodules(module: str) -> Iterator[str]:
    yield module
    for found in pkgutil.iter_modules(getattr(importlib.import_module(module), "__path__", ())):
        if found.name not in ("__main__", "tests", "conftest") and not found.name.startswith("test_"):
            yield from _with_submodules(f"{module}.{found.name}")
