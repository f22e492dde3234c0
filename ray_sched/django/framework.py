"""The names of Django's tasks: from the backport `django_tasks` if the project uses that."""

from __future__ import annotations

from importlib import import_module
from typing import Any, Final

import django
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

IS_BACKPORT: Final = django.VERSION < (6,) or any(
    app.partition(".")[0] == "django_tasks" for app in settings.INSTALLED_APPS
)
_PACKAGE: Final = "django_tasks" if IS_BACKPORT else "django.tasks"
IMMEDIATE_BACKEND: Final = f"{_PACKAGE}.backends.immediate.ImmediateBackend"

try:
    base: Any = import_module(f"{_PACKAGE}.base")
except ModuleNotFoundError as error:
    raise ImproperlyConfigured(
        'this version of Django has no tasks framework: pip install "ray-sched[django]"'
    ) from error

task_backends: Any = import_module(_PACKAGE).task_backends
exceptions: Any = import_module(f"{_PACKAGE}.exceptions")
signals: Any = import_module(f"{_PACKAGE}.signals")
BaseTaskBackend: Any = import_module(f"{_PACKAGE}.backends.base").BaseTaskBackend
normalize_json: Any = import_module(
    "django_tasks.utils" if IS_BACKPORT else "django.utils.json"
).normalize_json
