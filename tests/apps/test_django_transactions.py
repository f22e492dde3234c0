"""Django's tasks with PostgreSQL: transactions, the outbox, and what one attempt leaves to the next."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Iterator

import pytest

from tests.apps.shop import Project, RunningGroup
from tests.postgres import running_postgres

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

DEPLOY = "deploy", "--django", "settings", "--app", "bank"
SETTINGS = """
import os
SECRET_KEY, DEFAULT_AUTO_FIELD = "key", "django.db.models.AutoField"
INSTALLED_APPS = ["django_tasks", "bank"] + ["ray_sched.django"] * (os.environ.get("OUTBOX") != "no")
DATABASES = {"default": DATABASE | {"CONN_MAX_AGE": None}, "other": DATABASE}
ADMINS = [("", "admin@example.org")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mails"
QUEUES = {"eager": {"on_commit": False}, "twice": {"retries": 1, "retry_delay_s": 0.01}}
OURS = {"BACKEND": "ray_sched.django.Backend", "QUEUES": ["default", *QUEUES], "OPTIONS": {"queues": QUEUES}}
TASKS = {"default": OURS, "immediate": {"BACKEND": "django_tasks.backends.immediate.ImmediateBackend"}}
"""
FILES = {
    "bank/__init__.py": "",
    "bank/models.py": """
from django.db import models

class Payment(models.Model):
    number = models.IntegerField(unique=True)
    task = models.TextField()
""",
    "bank/tasks.py": """
import os, time
import ray_sched
from django.db import connection
from django.utils import timezone, translation
from django_tasks import task
from ray_sched.django import fresh_connections
from bank.models import Payment

@task
def exists(number, **rest):
    return Payment.objects.filter(number=number).exists()

@task(queue_name="twice")
def missing(number):
    Payment.objects.get(number=number)

@ray_sched.function(retries=1)
def divide(number):
    return 1 / number

@ray_sched.function(time_limit_s=0.2)
def hang():
    time.sleep(1000)

@task
def session():
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_backend_pid()")
        return cursor.fetchone()[0], connection.in_atomic_block

@ray_sched.function(around=fresh_connections)
def session_of_function():
    return session.func()

@task
def travel():
    found = translation.get_language(), timezone.get_current_timezone_name()
    translation.activate("de")
    timezone.activate("Asia/Tokyo")
    return found

@task
def book(number):
    with open("booked", "a") as file:
        print(number, file=file)

@task(backend="immediate")
def elsewhere():
    return os.getpid()
""",
}
START = """
import contextlib, os, pathlib, quopri, time, django, pytest
django.setup()
from django.db import connection, transaction
from django_tasks import exceptions, signals, task
import ray_sched
from bank.tasks import *

@contextlib.contextmanager
def rolled_back(using="default"):
    with transaction.atomic(using):
        yield
        transaction.set_rollback(True, using)

def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)

def ended(result):
    until(lambda: result.refresh() or result.is_finished)
    return result

def mails(words):
    texts = [quopri.decodestring(file.read_bytes()).decode() for file in pathlib.Path("mails").glob("*")]
    return [mail for text in texts for mail in text.split("-" * 79) if words in mail]

def have_jobs(*results):
    with ray_sched.connect() as client:
        ids = {job.id for job in client.jobs(function=exists)}
    return [result.id in ids for result in results]
"""
COMMITS = """
from ray_sched.django import sender
sender.WAIT_S = 60  # for a busy machine
Payment.objects.all().delete()
announced = []
signals.task_enqueued.connect(lambda task_result, **rest: announced.append(task_result.id), weak=False)

with transaction.atomic():
    first = exists.enqueue(1, text="\\0\\ud800 ä", big=2**70)
    with rolled_back():
        in_savepoint = exists.enqueue(1)
    with transaction.atomic():
        second = exists.enqueue(1)
    third = exists.enqueue(1)
    eager = exists.using(queue_name="eager").enqueue(1)
    assert have_jobs(first, in_savepoint, second, third, eager) == [False] * 4 + [True]
    assert ended(eager).return_value is False
    Payment.objects.create(number=1)
assert have_jobs(first, in_savepoint, second, third) == [True, False, True, True]
assert [ended(each).return_value for each in (first, second, third)] == [True] * 3
assert exists.get_result(first.id).kwargs == {"text": "\\0\\ud800 ä", "big": 2**70}
assert announced == [eager.id, first.id, second.id, third.id]

with rolled_back():
    undone = exists.enqueue(1)
with transaction.atomic():
    for result in in_savepoint, undone:
        pytest.raises(exceptions.TaskResultDoesNotExist, result.refresh)
assert have_jobs(undone, in_savepoint) == [False, False]

with transaction.atomic():
    before = exists.enqueue(1)
    savepoint = transaction.savepoint()
    undone = exists.enqueue(1)
    transaction.savepoint_rollback(savepoint)
    pytest.raises(exceptions.TaskResultDoesNotExist, undone.refresh)
    after = exists.enqueue(1)
    transaction.savepoint_rollback(transaction.savepoint())
assert have_jobs(before, undone, after) == [True, False, True]

with transaction.atomic():
    asked, other = exists.enqueue(1), exists.enqueue(1)
    assert ended(asked).return_value is True
    assert have_jobs(asked, other) == [True, False]
assert ended(asked).attempts == 1 and have_jobs(other) == [True] and announced.count(asked.id) == 1

with transaction.atomic("other"):
    late = exists.enqueue(2)
    assert have_jobs(late) == [False]
    Payment.objects.using("other").create(number=2)
assert ended(late).return_value is True
with rolled_back("other"):
    undone = exists.enqueue(1)
assert have_jobs(undone) == [False]

@task
def new(): ...
"""
WITHOUT_OUTBOX = """
with transaction.atomic():  # in time for a rollback
    pytest.raises(ray_sched.FunctionNotFoundError, new.enqueue)
"""
WITH_OUTBOX = """
from django.core import management
from ray_sched.django.models import OutboxRow
management.call_command("makemigrations", "ray_sched", "--check", "--dry-run")
until(lambda: not OutboxRow.objects.exists())

with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("SAVEPOINT own")
    undone = exists.enqueue(1)
    cursor.execute("ROLLBACK TO SAVEPOINT own")
    pytest.raises(exceptions.TaskResultDoesNotExist, undone.refresh)
assert have_jobs(undone) == [False]

waiting = new.enqueue()
waiting.refresh()
assert waiting.status == "READY"
assert mails("__main__.new is not deployed")

with pytest.raises(ZeroDivisionError), transaction.atomic():
    transaction.on_commit(lambda: 1 / 0)  # Django then drops the later hooks
    swept = exists.enqueue(1)
assert ended(swept).return_value is True
until(lambda: [*OutboxRow.objects.values_list("id", flat=True)] == [waiting.id])
OutboxRow.objects.all().delete()
"""
SWEEPS = """
from ray_sched.django import outbox
from ray_sched.django.models import OutboxRow
sent = []
outbox._read, outbox._send = list, lambda ids: sent.extend(ids) or ids
with rolled_back():  # so that the app sees none of these rows
    OutboxRow.objects.all().delete()
    OutboxRow.objects.bulk_create(OutboxRow(id) for id in ["dead-1", "dead-2", "sending-1", "sending-2"])
    oldest = outbox.sweep(())
    OutboxRow.objects.filter(id="sending-1").delete()
    oldest = outbox.sweep(oldest)
    assert sent == ["dead-1", "dead-2"]
    outbox.sweep(oldest)
    assert sent == ["dead-1", "dead-2", "sending-2"]
"""
WHILE_DOWN = """
with transaction.atomic():
    result = exists.using(priority=3).enqueue(-1)
    result = exists.get_result(result.id)  # after the commit, the app may have sent it
assert (result.status, result.args, result.task.priority) == ("READY", [-1], 3)
print(result.id)
"""
WHILE_SILENT = """
import threading
from ray_sched.django import outbox
sends = []
outbox.send_jobs = lambda jobs: sends.append(jobs) or threading.Event().wait()
results = [exists.enqueue(-1) for _ in range(3)]
assert [ended(each).return_value for each in results] == [False] * 3 and len(sends) == 1
"""
ATTEMPTS = """
from ray_sched.django import sender
sender.WAIT_S = 60
client = ray_sched.connect()

for call in (lambda: ended(session.enqueue()).return_value), lambda: session_of_function().result():
    backend, is_atomic = call()
    assert is_atomic
    connection.cursor().execute("SELECT pg_terminate_backend(%s)", [backend])  # as a restart does
    assert call()[0] != backend

assert [ended(travel.enqueue()).return_value for _ in range(2)] == [["en-us", "America/Chicago"]] * 2

assert ended(elsewhere.using(backend="default").enqueue()).return_value != os.getpid()

failed = missing.enqueue(-7)
with pytest.raises(Payment.DoesNotExist):
    client.future(failed.id).result()
[mail] = mails(failed.id)
assert "ERROR" in mail and "Payment matching query does not exist" in mail and "in missing" in mail

assert isinstance((job := divide.enqueue(0)).exception(), ZeroDivisionError)
[mail] = mails(job.id)
assert "return 1 / number" in mail
assert (call := divide(0)).exception() and not mails(call.id)
assert isinstance((job := hang.enqueue()).exception(), ray_sched.TimeLimitError)
until(lambda: any("time limit" in mail and "time.sleep(1000)" in mail for mail in mails(job.id)))

client.schedule("often", missing.using(priority=4), "* * * * * *", args=(-8,))
until(lambda: client.schedules()[0].last_job)
scheduled = ended(missing.get_result(client.schedules()[0].last_job))
client.unschedule("often")
assert (scheduled.args, scheduled.task.priority, scheduled.attempts) == ([-8], 4, 2)
with pytest.raises(ray_sched.BadMessageError, match="has the backend 'immediate'"):
    client.schedule("often", elsewhere, "@daily")
"""
DIES_AT_COMMIT = """
with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    print(exists.enqueue(-1).id, flush=True)
"""
IDLE_SWEEPS = """
def sweeps():
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT pid, query_start FROM pg_stat_activity WHERE pid != pg_backend_pid() AND query LIKE %s",
            ["%ray_sched_outbox%ORDER BY%"],
        )
        return cursor.fetchall()

until(sweeps)
[(pid, at)] = sweeps()
until(lambda: [each for each in sweeps() if each[0] == pid and each[1] > at])
"""
SECOND_ADDRESS = """
from django.db import connections
from ray_sched.code.django_databases import describe, is_same
connections.settings["default"]["PORT"] = "5432"
connections.settings["template"] = connections.settings["other"] | {"NAME": "template1", "PASSWORD": "secret"}
in_schema = {"OPTIONS": {"options": "-c search_path=pg_catalog"}}
connections.settings["schema"] = connections.settings["other"] | in_schema
direct, by_port, another, schema = describe(["other", "default", "template", "schema"], 60)
assert not schema.error and not is_same(direct, schema)
assert direct.address != by_port.address and is_same(direct, by_port) and not is_same(direct, another)
assert "secret" not in str(another)
assert ended(exists.enqueue(-1)).return_value is False and not mails("a different database")
"""
WEB_WORKER = """
from django.db.models import Max
for number in range((Payment.objects.aggregate(last=Max("number"))["last"] or 0) + 1, 1001):
    with transaction.atomic():
        Payment.objects.create(number=number, task=book.enqueue(number).id)
        print(number, flush=True)
        transaction.set_rollback(number % 10 == 0)
"""
AUDIT = """
from ray_sched.django.models import OutboxRow
client, payments = ray_sched.connect(), dict(Payment.objects.values_list("task", "number"))
assert sorted(payments.values()) == [number for number in range(1, 1001) if number % 10]
until(lambda: not OutboxRow.objects.exists())
until(lambda: not any(client.jobs(function=book, state=state) for state in ("waiting", "running")))
jobs = [*client.iter_jobs(function=book)]
assert sorted(job.id for job in jobs) == sorted(payments)
booked = [*map(int, pathlib.Path("booked").read_text().split())]
interrupted = [job for job in jobs if job.state != "done"]  # the task has no retries
assert len(interrupted) < 100 and all("ended" in job.error for job in interrupted), interrupted
assert len(booked) == len({*booked})
assert {payments[job.id] for job in jobs if job.state == "done"} <= {*booked} <= {*payments.values()}
"""


def write_bank(project: Project, database: dict[str, object]) -> None:
    project.write({**FILES, "settings.py": f"DATABASE = {database!r}\n{SETTINGS}"})
    project.run("-m", "django", "migrate", "--run-syncdb", DJANGO_SETTINGS_MODULE="settings")


def run(project: Project, code: str, **environment: str) -> str:
    project.write({"main.py": START + code})
    return project.run("-B", "main.py", DJANGO_SETTINGS_MODULE="settings", **environment)


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory, group: RunningGroup) -> Iterator[Project]:
    project = Project(tmp_path_factory.mktemp("bank"), group.host)
    with running_postgres() as database:
        write_bank(project, database)
        project.command(*DEPLOY, "--executors", "0:1", "--around", "django.db.transaction:atomic")
        yield project
        project.command("remove", "bank")


def test_a_task_is_sent_at_the_commit(bank: Project) -> None:
    run(bank, COMMITS + WITHOUT_OUTBOX, OUTBOX="no")


def test_the_outbox_has_a_task_until_the_group_has_it(bank: Project) -> None:
    run(bank, COMMITS + WITH_OUTBOX + SWEEPS)


def test_the_app_sends_what_was_enqueued_while_no_group_answered(bank: Project) -> None:
    id = run(bank, WHILE_DOWN, RAY_SCHED_HOST="127.0.8.58").strip()  # no group is there
    run(bank, f"assert ended(exists.get_result({id!r})).return_value is False")


def test_an_app_without_a_minimum_sends_the_row_of_a_dead_process_over_one_connection(bank: Project) -> None:
    id = run(bank, DIES_AT_COMMIT).strip()
    run(bank, f"assert ended(exists.get_result({id!r})).return_value is False{IDLE_SWEEPS}")


def test_two_addresses_of_one_database_count_as_one(bank: Project) -> None:
    run(bank, SECOND_ADDRESS)


def test_a_commit_does_not_wait_for_a_group_that_is_silent(bank: Project) -> None:
    run(bank, WHILE_SILENT)


def test_attempts_are_apart_and_their_last_failure_is_mailed(bank: Project) -> None:
    run(bank, ATTEMPTS)


@pytest.mark.timeout(900)  # several programs and a group start, perhaps on a busy machine
@pytest.mark.nightly
def test_each_committed_row_has_one_job_whichever_process_is_killed(
    bank: Project, group: RunningGroup
) -> None:
    run(bank, "Payment.objects.all().delete()")
    bank.write({"worker.py": START + WEB_WORKER})
    seed = random.randrange(2**32)
    print("seed:", seed)
    rng = random.Random(seed)
    victims = ["worker"] * 3 + ["Ingress"]
    rng.shuffle(victims)
    kills = [*zip(sorted(rng.sample(range(1, 900), 5)), [*victims, "group"], strict=True)]
    is_done = False
    while not is_done:
        with bank.start("-B", "worker.py", DJANGO_SETTINGS_MODULE="settings") as worker:
            for line in worker.stdout:
                if kills and int(line) >= kills[0][0]:
                    time.sleep(rng.uniform(0, 0.02))  # to some step of this transaction or a later one
                    if (victim := kills.pop(0)[1]) == "worker":
                        worker.kill()
                    elif victim == "Ingress":
                        group.kill(victim)
                    else:
                        group.kill_all()
                        group.up()
            assert worker.wait() in (0, -signal.SIGKILL), worker.stderr.read()
            is_done = worker.returncode == 0
    assert not kills
    run(bank, AUDIT)
