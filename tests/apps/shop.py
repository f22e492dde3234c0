"""A Django project with jobs and a model, and the group to which it is deployed."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.commands import PATIENCE_S, RAY_SCHED, Up, run
from tests.programs.conftest import Program

SCRIPTS = Path(__file__).with_name("scripts")
TOKEN = "token"
CAPACITY = 3
"""Executors that the group may have for apps."""
DEPLOY = "deploy", "shop.tasks", "--env", "DJANGO_SETTINGS_MODULE=conf", "--setup", "django:setup"

SETTINGS = """
SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "key", ["*"], "urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {{"default": {database!r}}}
INSTALLED_APPS = {apps!r}
VAT = {vat}
"""
FILES = {
    "shop/__init__.py": "",
    "shop/apps.py": """
from django.apps import AppConfig

class Shop(AppConfig):
    name = "shop"

    def ready(self):
        from shop import signals
""",
    "shop/models.py": """
from django.db import models

class Order(models.Model):
    name = models.TextField()
    vat = models.IntegerField()

class Receipt(models.Model):
    name = models.TextField()
""",
    "shop/signals.py": """
from django.db.models.signals import post_save
from django.dispatch import receiver
from shop.models import Order, Receipt

@receiver(post_save, sender=Order)
def write_receipt(instance, **rest):
    Receipt.objects.create(name=instance.name)
""",
    "shop/tasks.py": (SCRIPTS / "shop_tasks.py").read_text(),
    "weights.txt": "2",
    "urls.py": """
from django.http import HttpResponse
from django.urls import path

def buy(request, name):
    from shop import tasks  # at the first request

    return HttpResponse(tasks.order.enqueue(name).id)

urlpatterns = [path("buy/<name>", buy)]
""",
    "wsgi.py": "from django.core.wsgi import get_wsgi_application\napplication = get_wsgi_application()",
}


class RunningGroup:
    """A group that keeps its store in a file."""

    def __init__(self, host: str, folder: Path) -> None:
        self.host = host
        self.folder = folder
        self.lines: list[str] = []
        """What the latest `up` has printed."""
        self._url = ""

    def up(self, *options: str) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.chdir(self.folder)
            up = Up("--host", self.host, "--executors", "1", "--kvs-path", "store.db", "--detach", *options)
        assert up.wait() == 0, up.lines
        self.lines = up.lines
        self._url = re.findall(r"http://[\d.]+:\d+", "".join(up.lines))[0]

    def down(self) -> None:
        stopped = run("down", "--host", self.host)
        assert stopped.returncode == 0, stopped.stderr

    def processes(self, title: str) -> list[psutil.Process]:
        """Return the processes of the group's actors of a class."""
        found = []
        for process in psutil.process_iter(["cmdline", "environ"]):
            is_own = (process.info["environ"] or {}).get("RAY_SCHED_STATE_DIR") == str(self.folder)
            if is_own and f"ray::{title}" in " ".join(process.info["cmdline"] or ()):
                found.append(process)
        return found

    def kill(self, title: str) -> None:
        [process] = self.processes(title)
        process.kill()

    def kill_all(self) -> None:
        """Kill the group with its Ray cluster. The store and the journals stay."""
        tests = {psutil.Process(), *psutil.Process().children(recursive=True)}
        found = [
            process
            for process in psutil.process_iter(["environ"])
            if (process.info["environ"] or {}).get("RAY_SCHED_STATE_DIR") == str(self.folder)
            and process not in tests
        ]
        assert {*self.processes("Ingress")} < {*found}
        for process in found:
            with suppress(psutil.NoSuchProcess):
                process.kill()
        psutil.wait_procs(found, PATIENCE_S)

    def http(self, path: str, body: Any = None, token: str = TOKEN) -> Any:
        request = urllib.request.Request(
            self._url + path,
            None if body is None else json.dumps(body).encode(),
            {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
        )
        with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
            return json.load(response)


@contextmanager
def running_group(host: str, folder: Path) -> Iterator[RunningGroup]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_SCHED_STATE_DIR", str(folder))
        patch.setenv("RAY_SCHED_SCHEDULER_EXECUTOR_TIMEOUT_S", "90")  # for a restart on a busy machine
        patch.setenv("RAY_SCHED_EXECUTOR_MAX_COUNT", str(1 + CAPACITY))
        patch.setenv("RAY_SCHED_WEB_TOKEN", TOKEN)
        patch.setenv("RAY_SCHED_HOST", host)
        group = RunningGroup(host, folder)
        group.up()
        try:
            yield group
        finally:
            group.down()


class Project(Program):
    def start_command(self, *arguments: str) -> subprocess.Popen[str]:
        return self.start(*RAY_SCHED[1:], *arguments)

    def command(self, *arguments: str) -> str:
        """Run `ray-sched`, which has to succeed."""
        return self.run(*RAY_SCHED[1:], *arguments)

    def failure(self, *arguments: str) -> str:
        """Run `ray-sched`, which has to exit with 1, and return its errors."""
        with self.start_command(*arguments) as process:
            _, errors = process.communicate(timeout=PATIENCE_S)
        assert process.returncode == 1, errors
        return errors


class Shop(Project):
    """`database` is an entry of Django's setting DATABASES."""

    def __init__(self, folder: Path, host: str, database: dict[str, Any]) -> None:
        super().__init__(folder, host)
        self._database = database
        self.write(FILES)
        self.configure(vat=19)
        self.run("-m", "django", "migrate", "--run-syncdb", DJANGO_SETTINGS_MODULE="conf")

    def configure(self, vat: int, apps: tuple[str, ...] = ("shop",)) -> None:
        self.write({"conf.py": SETTINGS.format(database=self._database, apps=apps, vat=vat)})

    def python(self, code: str) -> str:
        """Run code with the project's tasks in a further process."""
        program = f"import django; django.setup(); from shop import tasks; {code}"
        return self.run("-B", "-c", program, DJANGO_SETTINGS_MODULE="conf").strip()

    @contextmanager
    def gunicorn(self) -> Iterator[Website]:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            command = [sys.executable, "-B", "-m", "gunicorn", "wsgi", "--timeout=0"]
            with subprocess.Popen(
                [*command, f"--bind=fd://{listening.fileno()}"],
                cwd=self.folder,
                env={**os.environ, "DJANGO_SETTINGS_MODULE": "conf"},
                pass_fds=[listening.fileno()],
            ) as process:
                try:
                    yield Website(listening.getsockname()[1])
                finally:
                    process.send_signal(signal.SIGTERM)


class Website:
    def __init__(self, port: int) -> None:
        self._port = port

    def buy(self, name: str) -> str:
        """Return the id of the order's job."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self._port}/buy/{name}", timeout=PATIENCE_S) as page:
            return str(page.read().decode())
