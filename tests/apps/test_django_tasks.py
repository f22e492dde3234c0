"""The backend for Django's tasks, with real Django and gunicorn."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path

import httpx
import pytest

from ray_sched.client.client import Client
from tests.apps.shop import SCRIPTS, Project, RunningGroup
from tests.waiting import WAIT_S, eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

EXAMPLE = Path(__file__).parents[2] / "examples/shop"
DEPLOY = "deploy", "shop.tasks", "--env", "DJANGO_SETTINGS_MODULE", "--setup", "django:setup"

SETTINGS = """
INSTALLED_APPS = ["django_tasks"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}
QUEUES = {"mail": {"retries": 2, "retry_delay_s": 0.01}, "single": {"concurrency": 1}}
BACKEND = {"BACKEND": "ray_sched.django.Backend", "QUEUES": ["default", *QUEUES]}
TASKS = {"default": BACKEND | {"OPTIONS": {"queues": QUEUES}}}
"""


@pytest.fixture
def project(tmp_path: Path, group: RunningGroup, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    return Project(tmp_path, group.host)


def test_tasks_behave_as_django_describes_them(project: Project, client: Client) -> None:
    project.copy(SCRIPTS / "django_tasks")
    project.write({"settings.py": SETTINGS, "shop/__init__.py": ""})
    project.command(*DEPLOY, "--executors", "1:1", "--around", "ray_sched.django:fresh_connections")
    project.run()


@pytest.mark.nightly
def test_the_shop_takes_orders_in_forked_web_workers(project: Project, client: Client) -> None:
    shutil.copytree(EXAMPLE, project.folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.db*"))
    project.run("manage.py", "test", RAY_SCHED_HOST="127.0.8.58")  # no group is there
    project.run("manage.py", "migrate")
    project.command(*DEPLOY)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        address = "{}:{}".format(*probe.getsockname())
    options = "--workers", "2", "--preload", "--bind", address
    with (
        project.start("-m", "gunicorn", *options, "wsgi", HOME=str(project.folder)) as server,
        httpx.Client(base_url=f"http://{address}/orders/", timeout=WAIT_S) as browser,
    ):
        try:
            assert any("Listening at" in line for line in server.stderr)
            for order in "1/apples", "1/apples", "2/bread", "3/tea":
                assert browser.post(order).status_code == 202
            expected = [{"paid": paid, "payment": None} for paid in (3, 2)] + [
                {"paid": None, "payment": "FAILED"}
            ]
            eventually(lambda: [browser.get(order).json() for order in "123"] == expected, "the payments")
        finally:
            server.terminate()
    assert len(client.jobs(function="shop.tasks.charge")) == 3

    def mails() -> list[str]:
        return sorted(job.state for job in client.jobs(function="shop.tasks.send_mail"))

    eventually(lambda: mails() == ["done", "done", "waiting", "waiting"], "two mails now, and two later")
