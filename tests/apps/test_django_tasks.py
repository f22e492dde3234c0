"""The backend for Django's tasks, with real Django and gunicorn."""

from __future__ import annotations

import shutil
import socket
from pathlib import Path

import httpx
import pytest

from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup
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
TASKS = """
import os, time
from pathlib import Path
import ray_sched
from asgiref.sync import sync_to_async
from ray_sched.django import fresh_connections
from django.db import connection
from django.dispatch import receiver
from django_tasks import signals, task

def note(line):
    with open("log", "a") as file:
        print(line, file=file)

@receiver([signals.task_started, signals.task_finished])
def on_signal(task_result, **rest):
    if task_result.task.name == "third_attempt":
        note(task_result.status)

@task
def echo(*args, **kwargs):
    return args, kwargs

@task
async def later(x):
    return -x

@task
def fail():
    raise ValueError("no")

@task(takes_context=True, queue_name="mail")
def third_attempt(context, x):
    if context.attempt < 3:
        raise ConnectionError
    return context.task_result.id, context.task_result.args, context.task_result.task.priority

@task
def break_the_connection():
    connection.cursor().execute("SELECT 1")
    connection.connection.close()

@ray_sched.function(around=fresh_connections)
async def break_it_in_a_loop():
    await sync_to_async(break_the_connection.func)()

@ray_sched.function
def tell(job):
    note(job.error)

@ray_sched.function(time_limit_s=0.5, on_failure=tell)
def hang():
    time.sleep(1000)

@task(queue_name="single")
def in_turn(name):
    while not Path("open").exists():
        time.sleep(0.01)
    note(name)
"""
MAIN = """
import datetime, pathlib, django, pytest
django.setup()
from django.utils import timezone
from django_tasks import default_task_backend as backend, exceptions, task
import ray_sched
from shop.tasks import *

client, log = ray_sched.connect(), pathlib.Path("log")

def ended(result):
    client.future(result.id).exception()
    result.refresh()
    return result

first = echo.enqueue((1, 2), big="x" * 200_000)
assert (first.status, first.attempts, first.started_at) == ("READY", 0, None)
found = ended(echo.get_result(first.id))
assert (found.args, found.kwargs) == ([[1, 2]], {"big": "x" * 200_000})
assert found.return_value == [found.args, found.kwargs] and found.attempts == 1
assert first.enqueued_at == found.enqueued_at <= found.started_at <= found.finished_at
assert ended(later.enqueue(3)).return_value == -3
assert client.function("shop.tasks.later")(4).result() == -4

[error] = ended(fail.enqueue()).errors
assert error.exception_class is ValueError and 'raise ValueError("no")' in error.traceback

retried = ended(third_attempt.using(priority=7).enqueue("a"))
assert (retried.return_value, retried.attempts) == ([retried.id, ["a"], 7], 3)
assert log.read_text().split() == ["RUNNING"] * 3 + ["SUCCESSFUL"]
log.unlink()

assert [ended(break_the_connection.enqueue()).status for _ in range(2)] == ["SUCCESSFUL"] * 2
assert [break_it_in_a_loop().exception() for _ in range(2)] == [None] * 2

assert isinstance(hang.enqueue().exception(), ray_sched.TimeLimitError)
while not (told := client.jobs(function=tell)):
    pass
client.future(told[0].id).result()
assert "time limit" in log.read_text()
log.unlink()

turns = [in_turn.using(priority=number).enqueue(number) for number in (0, -5, 0, 5)]
pathlib.Path("open").touch()
assert [ended(each).status for each in turns] == ["SUCCESSFUL"] * 4
assert log.read_text().split() == ["0", "5", "0", "-5"]

tomorrow = timezone.now() + datetime.timedelta(days=1)
waiting = backend.get_result(echo.using(run_after=tomorrow).enqueue(1).id)
assert (waiting.status, waiting.task.run_after) == ("READY", tomorrow)
client.cancel(waiting.id)
waiting.refresh()
assert (waiting.status, waiting.args) == ("FAILED", [1])

for id in "", "no such id", 17, client.function("shop.tasks.echo").enqueue().id:
    pytest.raises(exceptions.TaskResultDoesNotExist, backend.get_result, id)
pytest.raises(exceptions.TaskResultMismatch, fail.get_result, first.id)
pytest.raises(TypeError, echo.enqueue, object())

@task
def new(): ...
with pytest.raises(ray_sched.FunctionNotFoundError, match="__main__.new is not deployed: ray-sched deploy"):
    new.enqueue()

of_queues = {"queues": {"default": {"rate": "1"}}}, {"queues": {"x": {}}}
for options in {"retry": 1}, {"retries": -1}, {"on_commit": "no"}, *of_queues:
    with pytest.raises(django.core.exceptions.ImproperlyConfigured, match="TASKS"):
        ray_sched.django.Backend("other", {"OPTIONS": options})
"""


@pytest.fixture
def project(tmp_path: Path, group: RunningGroup, monkeypatch: pytest.MonkeyPatch) -> Project:
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    return Project(tmp_path, group.host)


def test_tasks_behave_as_django_describes_them(project: Project, client: Client) -> None:
    project.write({"settings.py": SETTINGS, "shop/__init__.py": "", "shop/tasks.py": TASKS, "main.py": MAIN})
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
