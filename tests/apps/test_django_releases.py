"""The release of a Django project has its tasks, the options of its queues, and its schedules."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

import ray_sched
from ray_sched.client.client import Client
from tests.apps.shop import SCRIPTS, Project, RunningGroup
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

DEPLOY = "deploy", "--django", "settings", "--app", "site", "--executors", "1:1"
FAIL = "shop.tasks.fail"


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory, group: RunningGroup) -> Iterator[Project]:
    project = Project(tmp_path_factory.mktemp("site"), group.host)
    project.copy(SCRIPTS / "django_release")
    project.write({"shop/__init__.py": ""})
    run(project, "-m", "django", "migrate")
    project.command("deploy", "vectors", "--env", "APP=vectors")
    project.command(*DEPLOY, "--env", "APP=site")
    yield project
    for app in "site", "vectors":
        project.command("remove", app)


@pytest.fixture
def client(group: RunningGroup) -> Iterator[Client]:
    """This one leaves the apps in place."""
    with ray_sched.connect(group.host, timeout_s=PATIENCE_S) as client:
        yield client


def run(project: Project, *arguments: str) -> str:
    return project.run("-B", *arguments, DJANGO_SETTINGS_MODULE="settings").strip()


def test_an_imported_function_stays_in_its_own_app(project: Project, client: Client) -> None:
    assert client.function("shop.tasks.index").enqueue().result() == "vectors"


def test_a_task_that_is_refused_for_good_fails(project: Project) -> None:
    run(project, "refused.py")


def test_a_task_has_the_retries_of_the_live_release_however_it_is_started(
    project: Project, client: Client
) -> None:
    start = "import django, ray_sched; django.setup(); from shop.tasks import fail; "
    run(project, "-c", start + "ray_sched.connect().schedule('python', fail, '0 4 1 1 *', ('python',))")
    project.command("schedule", "command", FAIL, "0 5 1 1 *", "--args", '["command"]')
    project.command(*DEPLOY, "--env", "RETRIES=3")
    schedules = {each.name: each.timezone for each in client.schedules() if each.function == FAIL}
    assert schedules == dict.fromkeys([FAIL, "python", "command"], "Asia/Tokyo")

    for name in schedules:
        client.run_now(schedule=name)
    run(project, "-c", start + "fail.enqueue('enqueue')")
    client.function(FAIL).enqueue("name")
    eventually(lambda: len([*client.jobs(function=FAIL)]) == 5)  # a busy group leaves the task to a sweep
    errors = {str(client.future(job.id).exception()) for job in client.jobs(function=FAIL)}
    assert errors == {f"{way} 4" for way in ("declared", "python", "command", "enqueue", "name")}
    assert str(client.function(FAIL)("call").exception()) == "call 4"
    for name in "python", "command":
        client.unschedule(name)
