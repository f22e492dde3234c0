"""`deploy --django` finds the tasks by itself."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup
from tests.commands import RAY_SCHED

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

TASK = "from django_tasks import task\n@task()\ndef work(): return __name__"
SETTINGS = """
SECRET_KEY, ROOT_URLCONF = "key", "mysite.urls"
INSTALLED_APPS = ["django_tasks", "home", "blog", "cms"]
TASKS = {"default": {"BACKEND": "ray_sched.django.Backend"}}
"""


def test_the_app_has_the_tasks_of_all_installed_apps(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    packages = Project(tmp_path / "site-packages", group.host)
    packages.write({"cms/__init__.py": "", "cms/tasks.py": TASK})
    project = Project(tmp_path / "project", group.host)
    project.write(
        {
            "mysite/settings.py": SETTINGS,
            "mysite/urls.py": "import home.views",
            "home/__init__.py": "",
            "home/views.py": TASK,
            "blog/__init__.py": "",
            "blog/tasks/__init__.py": "",
            "blog/tasks/mail.py": TASK,
            "blog/tasks/test_mail.py": "raise SystemExit",
        }
    )
    printed = project.run(
        *RAY_SCHED[1:], "deploy", "--django=mysite.settings", PYTHONPATH=str(packages.folder)
    )
    modules = ["blog.tasks.mail", "cms.tasks", "home.views"]
    assert printed.startswith("mysite release 1 is live:")
    assert printed.split()[5:] == [f"{module}.work" for module in modules]
    assert [client.function(f"{module}.work").enqueue().result() for module in modules] == modules
