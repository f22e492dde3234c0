"""Running a Django app: a pause, a wrong database, and `deploy --watch`."""

from __future__ import annotations

import json
import signal
import subprocess
from pathlib import Path
from urllib.error import HTTPError

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

DEPLOY = "deploy", "--django", "site_settings", "--app", "site"
TASKS = """
import os, time
from django_tasks import task
import blog.functions

@task
def work(number):
    print("release {version} got", number)
    with open("runs", "a") as file:
        print("{version}", number, file=file)
    time.sleep(float(os.environ.get("SLEEP_S", 0)))
    return 1 / number
"""
FILES = {
    ".gitignore": "*.db\n*.db-journal\n.env\nruns",
    ".env": "DATABASE=real.db",
    "manage.py": """
import os, dotenv
from django.core.management import execute_from_command_line
dotenv.load_dotenv()
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "site_settings")
execute_from_command_line()
""",
    "site_settings.py": """
import os
SECRET_KEY, INSTALLED_APPS = "key", ["django_tasks", "ray_sched.django", "blog"]
SQLITE = {"ENGINE": "django.db.backends.sqlite3", "OPTIONS": {"timeout": 60}}
DATABASES = {"default": SQLITE | {"NAME": os.environ.get("DATABASE", "empty.db")}}
TASKS = {"default": {"BACKEND": "ray_sched.django.Backend", "QUEUES": ["default", "mail"]}}
""",
    "blog/__init__.py": "",
    "blog/tasks.py": TASKS.format(version="good"),
    "blog/functions.py": "import ray_sched\n@ray_sched.function\ndef double(x): return 2 * x",
    "blog/tests.py": """
from blog.functions import double
from django.core.exceptions import ImproperlyConfigured
from django.test import TestCase, TransactionTestCase
from blog.tasks import work
from ray_sched.django.models import OutboxRow

class Committing(TransactionTestCase):
    def test_is_refused(self):
        with self.assertRaisesRegex(ImproperlyConfigured, r"another database.*real\\.db.*ImmediateBackend"):
            work.enqueue(1)
        self.assertFalse(OutboxRow.objects.exists())

class RollingBack(TestCase):
    def test_a_function_gives_a_warning(self):
        with self.assertWarnsRegex(UserWarning, r"another database.*real\\.db"):
            self.assertEqual(double(2).result(), 4)

    def test_sends_nothing(self):
        work.enqueue(1)
""",
}


class Site(Project):
    def enqueue(self, numbers: range, queue: str = "default") -> None:
        code = f"""
from django.db import transaction
from blog.tasks import work
with transaction.atomic():
    for number in {numbers}:
        result = work.using(queue_name={queue!r}).enqueue(number)
result.refresh()  # an exit waits only a second for the group, and no sweep reads a wrong database
"""
        self.run("-B", "manage.py", "shell", "-v0", "-c", code)

    def deploy(self, *options: str) -> str:
        """Deploy, and return the progress and the warnings."""
        with self.start_command(*DEPLOY, *options) as process:
            _, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 0, errors
        return errors

    def runs(self) -> list[tuple[str, int]]:
        file = self.folder / "runs"
        lines = file.read_text().splitlines() if file.exists() else []
        return [(version, int(number)) for version, number in map(str.split, lines)]


@pytest.fixture
def site(tmp_path: Path, group: RunningGroup, client: Client) -> Site:
    site = Site(tmp_path, group.host)
    site.write(FILES)
    site.run("-B", "manage.py", "migrate")
    return site


def test_no_task_runs_on_another_database_in_silence(site: Site, client: Client) -> None:
    real, empty = (f"sqlite://{site.folder}/{name}.db" for name in ("real", "empty"))
    warnings = site.deploy()
    assert f"The executors' database 'default' is {empty}\n" in warnings
    assert f"{empty} has no outbox table" in warnings
    assert f"default: this shell uses {real}, and the executors use {empty}" in warnings
    assert "--env-file .env" in warnings

    site.enqueue(range(1))
    eventually(lambda: client.jobs(function="blog.tasks.work", state="failed"), "the job has failed")
    [job] = client.jobs(function="blog.tasks.work", state="failed")
    assert f"its sender uses {real}, and the executors use {empty}" in "".join(job.prints)

    progress = site.deploy("--env-file", ".env", "--executors", "0:2")
    assert f"is {real}\n" in progress and "Warning" not in progress
    assert "The app keeps one executor" in progress
    site.run("-B", "manage.py", "test")
    assert site.runs() == [("good", 0)]

    # A DAG calls a deployed function by name, and waits for that function's app.
    double = client.function("blog.functions.double")
    client.pause("site")
    job = client.dag(lambda x: double(double(x)), name="twice").enqueue(1)
    assert [each.state for each in client.jobs(function="twice")] == ["waiting"]
    assert client.pauses() == {"site": 1}
    client.resume("site")
    assert job.result() == 4

    # A queue needs no limit to be paused, and no earlier job.
    assert "did you mean django/default/mail" in site.failure("pause", "django/default/mial")
    client.pause("django/default/mail")
    site.enqueue(range(1, 2), "mail")
    site.enqueue(range(2, 3))
    eventually(lambda: site.runs()[1:] == [("good", 2)], "the other queue runs")
    assert client.pauses() == {"django/default/mail": 1}
    assert client.resume("django/default/mail")
    eventually(lambda: site.runs()[2:] == [("good", 1)], "the queue runs again")


@pytest.mark.timeout(900)
def test_no_job_starts_on_a_bad_release_after_its_pause(site: Site, group: RunningGroup) -> None:
    site.deploy("--env-file", ".env")
    site.write({"blog/tasks.py": TASKS.format(version="bad")})
    site.deploy("--env-file", ".env", "--env", "SLEEP_S=0.3", "--executors", "1:2")
    site.enqueue(range(1, 401))
    eventually(site.runs, "the bad release runs jobs")

    def wanted() -> int:
        supply = json.loads(site.command("status", "--json"))["supply"]
        return max(each["wanted"] for kind, each in supply.items() if kind.startswith("site@"))

    eventually(lambda: wanted() == 2, "the backlog asks for a second executor")

    assert site.command("pause", "site") == "Paused site. To continue: ray-sched resume site\n"
    with ray_sched.connect(group.host, timeout_s=PATIENCE_S) as client:
        started = 400 - len(client.jobs(function="blog.tasks.work", state="waiting"))
    with pytest.raises(HTTPError, match="503") as refused:
        group.http("/functions/blog.tasks.work", [1])
    refused.value.close()
    group.kill("Ingress")
    group.down()
    group.up("--paused")
    site.command("rollback", "site")
    assert site.command("resume", "--all-jobs") == "Resumed all jobs. Still paused: site.\n"
    assert ["site", str(400 - started)] in map(str.split, site.command("status").splitlines())
    assert len(site.runs()) == started < 400

    site.command("resume", "site")
    eventually(lambda: len(site.runs()) >= 400, "all jobs have run")
    assert [version for version, _ in site.runs()] == ["bad"] * started + ["good"] * (400 - started)
    assert sorted(number for _, number in site.runs()) == [*range(1, 401)]
    assert "not paused: site" in site.failure("resume", "site")


def test_watch_deploys_each_save_and_shows_prints_and_errors(site: Site, client: Client) -> None:
    def read_until(process: subprocess.Popen[str], *wanted: str) -> None:
        missing, lines = {*wanted}, []
        while missing:
            lines.append(process.stdout.readline())
            assert lines[-1], "".join(lines)
            missing = {text for text in missing if text not in lines[-1]}

    with site.start_command(*DEPLOY, "--env-file", ".env", "--watch") as watch:
        try:
            read_until(watch, "Watching for changes")
            work = client.function("blog.tasks.work")
            site.write({"blog/tasks.py": TASKS.format(version="second")})
            read_until(watch, "blog/tasks.py changed.", "is live")
            work.enqueue(0)
            read_until(watch, "release second got 0", "ZeroDivisionError: division by zero")

            site.write({"blog/tasks.py": "def broken("})
            eventually(lambda: client.apps()[-1].state == "failed", "the broken edit has failed")
            assert work(2).result() == 0.5
            site.write({"blog/tasks.py": TASKS.format(version="third")})
            read_until(watch, "is live")
            assert work(4).result() == 0.25
            assert site.runs() == [("second", 0), ("second", 2), ("third", 4)]
            eventually(lambda: [each.app for each in client.apps()].count("site") == 1, "one release is left")
        finally:
            watch.send_signal(signal.SIGINT)
            _, errors = watch.communicate(timeout=PATIENCE_S)
    assert "SyntaxError" in errors and "The app is unchanged." in errors
