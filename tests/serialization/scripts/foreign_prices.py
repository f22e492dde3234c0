"""A module whose code `test_foreign_code.py` stores."""

import dataclasses
import functools

RATE = 1


@dataclasses.dataclass
class Price:
    cents: int


def doubling(function):
    @functools.wraps(function)
    def wrapper(*args):
        return 2 * function(*args)

    return wrapper


@doubling
def taxed(price):
    return price.cents * RATE


def scaled_by(factor):
    return lambda x: factor * x


async def slowly(x):
    return x


UP, DOWN = lambda x: x + 1, lambda x: x - 1
