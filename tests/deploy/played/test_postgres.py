"""A Django project with gunicorn and PostgreSQL is deployed again while orders come."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import ray_sched
from tests.addresses import new_address
from tests.apps.shop import DEPLOY, Shop, running_group
from tests.postgres import running_postgres
from tests.waiting import eventually


@pytest.fixture
def database() -> Iterator[dict[str, Any]]:
    with running_postgres() as settings:
        yield settings


def test_each_order_has_one_receipt_across_a_deployment_and_a_rollback(
    database: dict[str, Any], tmp_path_factory: pytest.TempPathFactory
) -> None:
    done, jobs = threading.Event(), list[str]()
    with running_group(new_address(), tmp_path_factory.mktemp("group")) as group:
        shop = Shop(tmp_path_factory.mktemp("shop"), group.host, database)
        shop.command(*DEPLOY, "--executors", "2")
        with (
            shop.gunicorn() as website,
            ray_sched.connect(group.host) as client,
            ThreadPoolExecutor() as threads,
        ):

            def buy_until_done() -> None:
                while not done.wait(0.05):
                    jobs.append(website.buy(str(len(jobs))))

            def vat_of_next_order() -> object:
                number = len(jobs) + 1
                eventually(lambda: len(jobs) > number or buying.done(), "orders come")
                return client.future(jobs[number]).result()

            buying = threads.submit(buy_until_done)
            try:
                assert vat_of_next_order() == 19
                shop.configure(vat=21)
                shop.command(*DEPLOY, "--executors", "2")
                assert vat_of_next_order() == 21
                shop.command("rollback", "shop")
                assert vat_of_next_order() == 19
            finally:
                done.set()
                buying.result()
            assert {client.future(id).result() for id in jobs} == {19, 21}
            receipts = client.function("shop.tasks.receipts")("").result()
            assert sorted(map(int, receipts)) == [*range(len(jobs))]
