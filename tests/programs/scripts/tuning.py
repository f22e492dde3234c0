"""The module of `like_a_module.py`."""

import enum
import functools
import threading

THRESHOLD = 5
params = {"runs": 0}


class Counter:
    def above(self):
        return sum(number > THRESHOLD for number in range(10))


class Settings:
    def __init__(self):
        self.scale, self.lock = 1, threading.Lock()


settings = Settings()


class Item:
    @property
    def price(self):
        return 1

    def __str__(self):
        return "old"


class Plan(enum.Enum):
    BASIC = 1

    def __init__(self, value):
        self.price = 1


@functools.singledispatch
def show(value):
    return "base"
