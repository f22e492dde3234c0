"""Django's tasks with PostgreSQL and MariaDB: transactions, the outbox, and the state of attempts."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Iterator

import pytest

from tests.apps.shop import SCRIPTS, Project, RunningGroup
from tests.mariadb import running_mariadb
from tests.postgres import running_postgres

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

DEPLOY = "deploy", "--django", "settings", "--app", "bank"
SETTINGS = """
import os
if "mysql" in DATABASE["ENGINE"]:
    import pymysql
    pymysql.install_as_MySQLdb()
SECRET_KEY, DEFAULT_AUTO_FIELD = "key", "django.db.models.AutoField"
INSTALLED_APPS = ["django_tasks", "bank"] + ["ray_sched.django"] * (os.environ.get("OUTBOX") != "no")
DATABASES = {"default": DATABASE | {"CONN_MAX_AGE": None}, "other": DATABASE}
ADMINS = [("", "admin@example.org")]
EMAIL_BACKEND, EMAIL_FILE_PATH = "django.core.mail.backends.filebased.EmailBackend", "mails"
QUEUES = {"eager": {"on_commit": False}, "twice": {"retries": 1, "retry_delay_s": 0.01}}
QUEUES["threads"] = {"threads": 5}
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
}


def write_bank(project: Project, database: dict[str, object]) -> None:
    project.copy(SCRIPTS / "transactions")
    project.write({**FILES, "settings.py": f"DATABASE = {database!r}\n{SETTINGS}"})
    project.run("-m", "django", "migrate", "--run-syncdb", DJANGO_SETTINGS_MODULE="settings")


def run(project: Project, *arguments: str, **environment: str) -> str:
    return project.run("-B", *arguments, DJANGO_SETTINGS_MODULE="settings", **environment)


only_postgres = pytest.mark.parametrize("bank", [running_postgres], indirect=True)


@pytest.fixture(
    scope="module", params=[running_postgres, pytest.param(running_mariadb, marks=pytest.mark.nightly)]
)
def bank(
    tmp_path_factory: pytest.TempPathFactory, group: RunningGroup, request: pytest.FixtureRequest
) -> Iterator[Project]:
    project = Project(tmp_path_factory.mktemp("bank"), group.host)
    with request.param() as database:
        write_bank(project, database)
        project.command(*DEPLOY, "--executors", "0:1", "--around", "django.db.transaction:atomic")
        yield project
        project.command("remove", "bank")


def test_a_task_is_sent_at_the_commit(bank: Project) -> None:
    run(bank, "without_outbox.py", OUTBOX="no")


@pytest.mark.nightly
def test_the_outbox_has_a_task_until_the_group_has_it(bank: Project) -> None:
    run(bank, "with_outbox.py")


@pytest.mark.nightly
def test_the_app_sends_what_was_enqueued_while_no_group_answered(bank: Project) -> None:
    id = run(bank, "while_down.py", RAY_SCHED_HOST="127.0.8.58").strip()  # no group is there
    run(bank, "await_task.py", id)


@only_postgres
@pytest.mark.nightly
def test_an_app_without_a_minimum_sends_the_row_of_a_dead_process_over_one_connection(bank: Project) -> None:
    id = run(bank, "dies_at_commit.py").strip()
    run(bank, "idle_sweeps.py", id)


@only_postgres
def test_two_addresses_of_one_database_count_as_one(bank: Project) -> None:
    run(bank, "second_address.py")


@pytest.mark.nightly
def test_a_commit_does_not_wait_for_a_group_that_is_silent(bank: Project) -> None:
    run(bank, "while_silent.py")


def test_a_task_is_found_while_a_slow_group_has_not_confirmed_it(bank: Project) -> None:
    run(bank, "while_slow.py")


@pytest.mark.nightly
def test_no_commit_waits_for_another_transaction(bank: Project) -> None:
    run(bank, "open_transaction.py")


@only_postgres
@pytest.mark.nightly
def test_tasks_overlap_in_threads_and_close_their_connections(bank: Project) -> None:
    run(bank, "overlap.py")


@only_postgres
@pytest.mark.nightly
def test_attempts_are_apart_and_their_last_failure_is_mailed(bank: Project) -> None:
    run(bank, "attempts.py")


@pytest.mark.timeout(900)  # several programs and a group start, perhaps on a busy machine
@pytest.mark.nightly
def test_each_committed_row_has_one_job_whichever_process_is_killed(
    bank: Project, group: RunningGroup
) -> None:
    run(bank, "delete_payments.py")
    seed = random.randrange(2**32)
    print("seed:", seed)
    rng = random.Random(seed)
    victims = ["worker"] * 3 + ["Ingress"]
    rng.shuffle(victims)
    kills = [*zip(sorted(rng.sample(range(1, 900), 5)), [*victims, "group"], strict=True)]
    is_done = False
    while not is_done:
        with bank.start("-B", "web_worker.py", DJANGO_SETTINGS_MODULE="settings") as worker:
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
    run(bank, "audit.py")
