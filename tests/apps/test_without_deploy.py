"""A Django project whose functions have a `setup`, and are registered by its programs."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from ray_sched.client.client import Client
from tests.apps.shop import Project, RunningGroup, Shop
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]

FILES = {
    "boot.py": """
import os, django

def set_up():
    os.environ["DJANGO_SETTINGS_MODULE"] = "conf"
    django.setup()
""",
    "shop/tasks.py": """
import os
from django.apps import apps
from django.conf import settings
import ray_sched
from boot import set_up
from shop.models import Order, Receipt

@ray_sched.function(setup=set_up, name="plain.order")
def order(name):
    Order.objects.create(name=name, vat=settings.VAT)
    return settings.VAT, Receipt.objects.count(), len(apps.app_configs), os.getpid()

@ray_sched.function(setup=set_up, name="plain.count")
def count():
    return Order.objects.count(), os.getpid()
""",
    "old_worker.py": """
import django, os, time
django.setup()
print("started", flush=True)
while not os.path.exists("go"):
    time.sleep(0.02)
from shop import tasks
print(*tasks.order("late").result())
""",
}
ORDER = "print(*tasks.order.enqueue('a').result())"
PLAIN = (
    "import boot, ray_sched; vat = lambda: boot.set_up() or django.conf.settings.VAT;"
    "print(ray_sched.connect().submit(vat).result())"
)
MODEL = """
import functools, os, pathlib

@functools.cache
def weights():
    pathlib.Path("loads.txt").open("a").write("load ")
    return int(pathlib.Path("weights.txt").read_text())

def predict(x):
    return weights() * x, os.getpid()
"""
VERSIONED = """
import ray_sched

def load(): ...

@ray_sched.function(setup=load)
def answer():
    return {version}
"""
OWN_CALLS = """
import ray_sched, versioned

client = ray_sched.connect()
answer = versioned.answer.of_client(client)
calls = [answer(), answer.enqueue(), client.submit(lambda: versioned.answer().result())]
client.register_dag("of versioned", [answer.name], replace=True)
calls.append(client.call_dag("of versioned", {answer.name: []}))
print(*[each.result() for each in calls])
"""
CONNECT = "import model, ray_sched; client = ray_sched.connect()"


def test_each_version_of_a_django_project_runs_in_a_process_of_its_own(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    shop = Shop(tmp_path, group.host, {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")})
    shop.write(FILES)
    assert shop.python(ORDER).split()[:3] == ["19", "1", "1"]
    # This program has a further module. Django's signals write a receipt for its order, too.
    assert shop.python(f"import urls; {ORDER}").split()[:3] == ["19", "2", "1"]
    order = client.function("plain.order")
    assert order("b").result()[:3] == (19, 3, 1)
    count = client.function("plain.count")
    eventually(lambda: count().result()[1] == order("b").result()[3], "one process has both functions")

    with shop.start("-B", "old_worker.py", DJANGO_SETTINGS_MODULE="conf") as old:
        try:
            assert old.stdout is not None
            assert old.stdout.readline() == "started\n"
            shop.write({"blog/__init__.py": ""})
            shop.configure(vat=21, apps=("shop", "blog"))
            assert shop.python(PLAIN) == "21"
            shop.python("tasks.order.name")
            stored = client.kvs.get_bytes("funcs/plain.order")
            eventually(lambda: order("b").result()[0] == 21, "the new version has taken over")
            assert order("c").result()[2] == 2
        finally:
            shop.write({"go": ""})
        output, errors = old.communicate(timeout=PATIENCE_S)
    assert output.startswith("21 "), errors
    assert client.kvs.get_bytes("funcs/plain.order") == stored
    client.remove("plain.order")
    client.remove("plain.count")


def test_each_run_of_a_program_gets_the_answers_of_its_own_code(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    project = Project(tmp_path, group.host)
    for version in "123":
        project.write({"versioned.py": VERSIONED.format(version=version)})
        assert project.run("-B", "-c", OWN_CALLS).split() == [version] * 4
    client.delete_dag("of versioned")
    client.remove("versioned.answer")


def test_an_app_whose_function_has_a_setup_may_give_back_its_last_executor(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    project = Project(tmp_path, group.host)
    project.write({"versioned.py": VERSIONED.format(version=1)})
    release = client.deploy("versioned", executors=(0, 2), folder=tmp_path)

    def wanted() -> int:
        return json.loads(project.command("status", "--json"))["supply"][f"versioned@{release.number}"][
            "wanted"
        ]

    eventually(lambda: wanted() == 0, "its executor is not needed", PATIENCE_S)


def test_a_model_reads_its_weights_again_and_outlives_a_version_that_fails_and_other_files(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    project = Project(tmp_path, group.host)

    def register(weights: str, source: str = MODEL) -> None:
        project.write({"model.py": source, "weights.txt": weights})
        function = "client.function(model.predict, name='plain.predict', setup=model.weights)"
        project.run("-B", "-c", f"{CONNECT}; {function}")

    register("2")
    predict = client.function("plain.predict")
    assert predict(1).result()[0] == 2
    register("3")
    eventually(lambda: predict(1).result()[0] == 3, "the new weights serve", PATIENCE_S)
    serving = predict(1).result()

    register("broken", f"{MODEL}\nedited = True")
    loads = tmp_path / "loads.txt"
    eventually(lambda: len(loads.read_text().split()) >= 3, "the third version loads", PATIENCE_S)
    assert predict(1).result() == serving

    project.write({"model.py": f"{MODEL}\ndef pid(_=0): return os.getpid()"})
    calls = "*client.map(model.pid, range(20)), client.dag(lambda: pid(pid()))().result()"
    pids = project.run("-B", "-c", f"{CONNECT}; pid = client.function(model.pid); print({calls})").split()
    assert len(pids) == 21 and str(serving[1]) not in pids
    assert predict(1).result() == serving
    client.remove("plain.predict")
