"""A Django project whose functions have a `setup`, and are registered by its programs."""

from __future__ import annotations

from pathlib import Path

import pytest

from ray_sched.client.client import Client
from tests.apps.shop import RunningGroup, Shop
from tests.commands import PATIENCE_S
from tests.waiting import eventually

pytestmark = pytest.mark.cluster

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


def test_a_process_keeps_its_modules_for_equal_files_and_is_replaced_for_others(
    tmp_path: Path, group: RunningGroup, client: Client
) -> None:
    shop = Shop(tmp_path, group.host, {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")})
    shop.write(FILES)
    *first, pid = shop.python(ORDER).split()
    assert first == ["19", "1", "1"]
    # This program has a further module. Django's signals write a receipt for its order, too.
    assert shop.python(f"import urls; {ORDER}").split() == ["19", "2", "1", pid]
    order = client.function("plain.order")
    assert order("b").result() == (19, 3, 1, int(pid))

    with shop.start("-B", "old_worker.py", DJANGO_SETTINGS_MODULE="conf") as old:
        try:
            assert old.stdout is not None
            assert old.stdout.readline() == "started\n"
            shop.write({"blog/__init__.py": ""})
            shop.configure(vat=21, apps=("shop", "blog"))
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
