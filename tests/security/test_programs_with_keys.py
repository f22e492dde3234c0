"""The guides, and the example for Django, with access keys. Their programs have only the variable."""

from __future__ import annotations

import os
import shutil
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

import ray_sched
from ray_sched.cli import key_files
from ray_sched.config import PAGE_PORT
from ray_sched.wire.apps_pb2 import AppRequest
from tests.addresses import module_addresses
from tests.apps.shop import Project
from tests.commands import PATIENCE_S, Up, run
from tests.system.guides import GUIDES, follow
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

SHOP = Path(__file__).parents[2] / "examples/shop"
GUIDES_HOST, SHOP_HOST = module_addresses(__name__, 2)
ORDER = """
import django
django.setup()
from shop.models import Order
from shop.tasks import charge
Order.objects.create(number=1, article="bread")
charge.enqueue(1)
"""


@contextmanager
def group_with_keys(host: str, folder: Path, **variables: str) -> Iterator[Path]:
    """Run a group whose keys are in `folder`. Return the folder of a client's keys."""
    alice = key_files.new("alice", folder / "keys")
    variables |= {"RAY_SCHED_SECURITY_CURVE": f"{folder}/keys", "RAY_SCHED_STATE_DIR": f"{folder}.state"}
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        up = Up("--host", host, "--private", "--kvs-path", f"{folder}.db", "--detach")
        assert up.wait() == 0, up.lines
        assert "Only you and root can run code here, with an access key.\n" in up.lines
    try:
        yield alice
    finally:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAY_SCHED_STATE_DIR", f"{folder}.state")
            assert run("down", "--now", "--host", host).returncode == 0


@pytest.fixture(scope="module")
def alice_of_guides(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with group_with_keys(GUIDES_HOST, tmp_path_factory.mktemp("guides")) as alice:
        yield alice


@pytest.mark.parametrize("guide", GUIDES, ids=lambda guide: guide.stem)
def test_a_guide(guide: Path, alice_of_guides: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
    monkeypatch.setenv("RAY_SCHED_HOST", GUIDES_HOST)
    monkeypatch.setenv("UVICORN_HOST", GUIDES_HOST)
    monkeypatch.setenv("RAY_SCHED_KEYS", str(alice_of_guides))
    follow(guide, GUIDES_HOST, PAGE_PORT, monkeypatch)
    with ray_sched.connect(GUIDES_HOST, keys=alice_of_guides, timeout_s=PATIENCE_S) as client:
        for app in {release.app for release in client.apps()}:
            client.remove(app)


def test_a_django_project_with_the_keys_in_its_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = shutil.copytree(SHOP, tmp_path / "project")
    project = Project(folder, SHOP_HOST)
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    monkeypatch.setenv("RAY_SCHED_KEYS", "keys/clients/alice")
    project.run("manage.py", "migrate")  # this also runs the checks, and the group is down
    with group_with_keys(SHOP_HOST, folder, RAY_SCHED_SECURITY_FUNCTIONS_CALL="true") as alice:
        for file in [*folder.rglob(".gitignore")]:  # version 0.4 wrote none, and its manual had this line
            file.unlink()
        with open(folder / "settings.py", "a") as settings:
            settings.write("import ray_sched\nclient = ray_sched.connect(keys='keys/clients/alice')\n")
        project.command("deploy", "--django", "settings", "--app", "shop")
        project.run("-c", ORDER)
        with (
            ray_sched.connect(SHOP_HOST, keys=alice, timeout_s=PATIENCE_S) as client,
            closing(sqlite3.connect(folder / "shop.db")) as database,
        ):
            eventually(lambda: len([*client.jobs(function="shop.tasks.send_mail")]) == 2, "it enqueues two")
            rows = "SELECT count(*) FROM ray_sched_outbox"
            eventually(lambda: database.execute(rows).fetchone() == (0,), "the outbox is empty")
            (release,) = client._ask_for_apps(AppRequest(name="shop"))
            listed = str(client._files_at(release.files))
            assert "settings.py" in listed and ".key" not in listed
