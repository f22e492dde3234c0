"""A module of the program, outside of the app."""

import dataclasses

import ray_sched

RATE = 1


@dataclasses.dataclass
class Price:
    cents: int


def taxed(price):
    return price.cents * RATE


if hasattr(ray_sched, "function"):

    @ray_sched.function(retries=1)
    def declared(number):
        return number * RATE
