"""The module `shop.tasks` of the project in `shop.py`."""

import os
from pathlib import Path

from django.apps import apps
from django.conf import settings
from shop.models import Order, Receipt

import ray_sched

weights = {}


def load():
    weights["factor"] = int(Path("weights.txt").read_text())


@ray_sched.function
def order(name):
    return Order.objects.create(name=name, vat=settings.VAT).vat


@ray_sched.function
def receipts(prefix):
    return sorted(Receipt.objects.filter(name__startswith=prefix).values_list("name", flat=True))


@ray_sched.function
def state():
    return {"vat": settings.VAT, "pid": os.getpid(), "apps": sorted(apps.app_configs)}


@ray_sched.function(setup=load, batch_size=8)
def predict(numbers: list[int]) -> list[int]:
    return [number * weights["factor"] for number in numbers]
