"""The web server and Django with a real group, also in `make test-lowest` and `make test-latest`."""

import contextlib
import shutil
from pathlib import Path

import django
import httpx
import pytest

import ray_sched
from ray_sched.web.tokens import new_token
from tests.apps.shop import Project
from tests.waiting import WAIT_S

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

SHOP = Path(__file__).parents[2] / "examples/shop"
SERVICE = """
from collections.abc import Iterator
from dataclasses import dataclass
import ray_sched

@dataclass
class Found:
    text: str
    size: int
    exact: bool

def find(text: str, image: bytes = b"", exact: bool = False) -> Found:
    return Found(text, len(image), exact)

def letters(text: str) -> Iterator[str]:
    yield from text

with ray_sched.connect() as client:
    client.function(find, name="find")
    client.function(letters, name="letters")
"""
ORDER = """
import django
django.setup()
from django.test import Client
import ray_sched
from shop.models import Order

browser = Client(SERVER_NAME="localhost")
for number, article in enumerate(["apples", "tea"]):
    assert browser.post(f"/orders/{number}/{article}").status_code == 202
    ray_sched.connect().future(Order.objects.get(number=number).task_id).exception()
    print(*browser.get(f"/orders/{number}").json().values())
"""


@pytest.fixture
def client(group):
    with contextlib.closing(ray_sched.connect(group)) as client:
        yield client


def test_http_calls_get_their_arguments(program, client, group):
    program.write({"main.py": SERVICE})
    program.run()
    headers = {"Authorization": f"Bearer {new_token(client.kvs, 'frameworks', ['find', 'letters'])}"}
    with httpx.Client(base_url=f"http://{group}:8266/functions/", headers=headers, timeout=WAIT_S) as http:
        for text in "café", "日本":
            form = {"csrfmiddlewaretoken": "abc", "text": text, "exact": ["0", "1"]}
            found = {"text": text, "size": 0, "exact": True}
            assert http.post("find", data=form).json() == found
            assert http.post("find", data=form, files={"image": b"\xff\xd8"}).json() == found | {"size": 2}
            assert http.post("find", json={"text": text, "exact": True}).json() == found
        assert http.post("find", json={"text": 1}).status_code == 422
        assert http.post("letters", json=["ab"]).text == 'data: "a"\n\ndata: "b"\n\n'


def test_django_runs_a_task_after_its_commit(tmp_path, client, group, monkeypatch):
    shutil.copytree(SHOP, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("*.db*"))
    if django.VERSION >= (6,):  # it has tasks without the backport
        for file, old, new in [
            (tmp_path / "settings.py", '"django_tasks", ', ""),
            (tmp_path / "shop/tasks.py", "from django_tasks", "from django.tasks"),
        ]:
            file.write_text(file.read_text().replace(old, new))
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    project = Project(tmp_path, group)
    project.write({"main.py": ORDER})
    project.run("manage.py", "migrate")
    project.command("deploy", "--django", "settings", "--app", "shop")
    try:
        assert project.run() == "3 None\nNone FAILED\n"
    finally:
        for job in client.jobs(function="shop.tasks.send_mail", state="waiting"):
            client.cancel(job.id)
        client.remove("shop")
