import functools
import os

weights = None


@functools.cache
def token():
    return os.urandom(8)


def first_weight():
    return weights[0]
