"""Finds the tasks of a Django project, and the modules that may have some."""

from __future__ import annotations

import contextlib
import importlib
import pkgutil
import sys
from collections.abc import Iterator

from ray_sched.errors import DeployError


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
    """Let our backend declare all imported tasks, if the release is a Django project with this backend."""
    settings = getattr(sys.modules.get("django.conf"), "settings", None)
    if settings is None or not settings.configured:
        return
    from django.utils.module_loading import import_string

    for backend in getattr(settings, "TASKS", {}).values():
        with contextlib.suppress(ImportError, KeyError):  # Django reports that when a task uses the backend
            if declare := getattr(import_string(backend["BACKEND"]), "declare_tasks", None):
                declare()
                return


def _with_submodules(module: str) -> Iterator[str]:
    yield module
    for found in pkgutil.iter_modules(getattr(importlib.import_module(module), "__path__", ())):
        if found.name not in ("__main__", "tests", "conftest") and not found.name.startswith("test_"):
            yield from _with_submodules(f"{module}.{found.name}")
