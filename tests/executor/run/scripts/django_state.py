"""Calls that overlap use Django's cache and its settings of a thread."""

import asyncio
import threading

import django
from asgiref.local import Local
from django import urls
from django.conf import settings
from django.core.cache import caches
from django.utils import timezone, translation

import ray_sched
from ray_sched.testing import local_group

AT_ONCE = 5
SET_UP = "/shop/", "Asia/Tokyo", "de", ["tea"]
own = Local()
barrier = threading.Barrier(AT_ONCE, timeout=60)
clients = []


def setup():
    django.setup()
    timezone.activate("Asia/Tokyo")
    translation.activate("de")
    own.basket = ["tea"]
    caches["default"].set_many({str(number): number for number in range(AT_ONCE)})
    clients.append(caches["default"])


def state():
    zone = str(timezone.get_current_timezone())
    return urls.get_script_prefix(), zone, translation.get_language(), [*own.basket]


def change(number):
    assert state() == SET_UP, state()
    urls.set_script_prefix(f"/{number}/")
    timezone.activate(f"Etc/GMT+{number + 1}")
    translation.activate("fr")
    own.basket.append(number)
    clients.append(caches["default"])


def check(number):
    assert state() == (f"/{number}/", f"Etc/GMT+{number + 1}", "fr", ["tea", number]), state()
    assert clients.count(caches["default"]) == 1
    assert {caches["default"].get(str(number)) for _ in range(20)} == {number}


@ray_sched.function(setup=setup, threads=AT_ONCE)
def in_thread(number):
    change(number)
    barrier.wait()
    check(number)


@ray_sched.function(setup=setup)
async def in_task(number):
    change(number)
    while (len(clients) - 1) % AT_ONCE:
        await asyncio.sleep(0.001)
    check(number)


@ray_sched.function(setup=setup)
async def in_dag():
    return state()


def main(memcached):
    backend = "django.core.cache.backends.memcached.PyMemcacheCache"
    cache = {"BACKEND": backend, "LOCATION": f"unix:{memcached}"}
    settings.configure(CACHES={"default": cache}, FORCE_SCRIPT_NAME="/shop/")
    for function in in_thread, in_task:
        clients.clear()
        with local_group():
            for _ in range(2):
                for job in [function.enqueue(number) for number in range(AT_ONCE)]:
                    job.result()
    with local_group() as group:
        assert group.client.dag(lambda: in_dag())().result() == SET_UP  # noqa: PLW0108 (it is traced)
