"""A Django project and a model, deployed as the manual says."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import ray_sched
from ray_sched.client.client import Client
from ray_sched.core.catalog.registry import FUNCTIONS
from tests.apps.shop import DEPLOY, RunningGroup, Shop
from tests.waiting import eventually

pytestmark = [pytest.mark.nightly, pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def shop(tmp_path: Path, group: RunningGroup, client: Client) -> Shop:
    database = {"ENGINE": "django.db.backends.sqlite3", "NAME": str(tmp_path / "db")}
    shop = Shop(tmp_path, group.host, database)
    assert " is live:\n  shop.tasks.order\n" in shop.command(*DEPLOY)
    return shop


def state(client: Client) -> dict[str, object]:
    return dict(client.function("shop.tasks.state")().result())


def test_only_deploy_and_rollback_change_what_jobs_run(shop: Shop, client: Client) -> None:
    stored = client.kvs.get(FUNCTIONS + "shop.tasks.order")
    for name in "ab":  # Django sends its signals for the jobs of a second process, too
        assert shop.python(f"print(tasks.order.enqueue({name!r}).result())") == "19"
    assert client.function("shop.tasks.receipts")("").result() == ["a", "b"]
    first = state(client)

    with shop.gunicorn() as old_website:
        shop.write({"blog/__init__.py": "", "weights.txt": "3"})
        shop.configure(vat=21, apps=("shop", "blog"))
        assert state(client)["vat"] == 19
        shop.command(*DEPLOY)
        assert (state(client)["vat"], state(client)["apps"]) == (21, ["blog", "shop"])
        assert client.function("shop.tasks.predict")(5).result() == 15

        # The worker imports other code at its first request.
        shop.write({"shop/tasks.py": (shop.folder / "shop/tasks.py").read_text().replace(").vat", ").name")})
        assert client.future(old_website.buy("c")).result() == 21
    assert client.function("shop.tasks.order")("d").result() == 21
    in_dag = "import ray_sched; print(ray_sched.connect().dag(lambda name: tasks.order(name))('e').result())"
    assert shop.python(in_dag) == "21"
    assert client.kvs.get(FUNCTIONS + "shop.tasks.order") == stored
    with pytest.raises(ray_sched.RefusedError, match="is deployed"):
        client.function(abs, name="shop.tasks.order")

    assert "It is a copy of release" in shop.command("rollback", "shop")
    assert (state(client)["vat"], state(client)["apps"]) == (19, ["shop"])
    assert state(client)["pid"] != first["pid"]


def test_a_release_that_fails_leaves_the_old_one_alone(
    shop: Shop, client: Client, group: RunningGroup
) -> None:
    before = state(client)
    shop.write({"weights.txt": "a-secret-password"})
    errors = shop.failure(*DEPLOY, "--env", "PASSWORD=a-secret-password")
    assert "in load\n" in errors
    assert errors.endswith("ValueError: invalid literal for int() with base 10: '$PASSWORD'\n")

    assert state(client) == before
    assert group.http("/functions/shop.tasks.predict", [4]) == 8
    serving, failed = map(json.loads, shop.command("apps", "--json").splitlines()[-2:])
    assert (serving["state"], failed["state"]) == ("serving", "failed")
    assert failed["variables"] == ["DJANGO_SETTINGS_MODULE", "PASSWORD"]
    page = shop.command("status", "--json")
    assert "$PASSWORD" in page
    for shown in (page, shop.command("logs", "-n", "10000"), shop.command("apps")):
        assert "a-secret-password" not in shown

    assert shop.command("remove", "shop") == "Removed shop.\n"
    assert client.list("shop") == []
    eventually(lambda: client.apps() == [], "its executors have ended")
