"""A module of the program, outside of the app."""

import dataclasses

import ray_sched

RATE = 1
PRICES = []
CATALOG = {}


@dataclasses.dataclass
class Price:
    cents: int


def taxed(price):
    return price.cents * RATE


def has_one_list():
    return CATALOG["prices"] is PRICES and PRICES[0].cents == 7


if hasattr(ray_sched, "function"):

    @ray_sched.function(retries=1)
    def declared(number):
        return number * RATE
