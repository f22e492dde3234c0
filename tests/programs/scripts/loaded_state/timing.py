"""A module with a decorator that counts, and with a query that names a variable."""

import functools
import time

seconds = {}
MINIMUM = 0


def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        began = time.perf_counter()
        try:
            return function(*args)
        finally:
            seconds[function.__name__] = seconds.get(function.__name__, 0) + time.perf_counter() - began

    return wrapper


def count(frame):
    return len(frame.query("x >= @MINIMUM"))


def minimum(_):
    return MINIMUM
