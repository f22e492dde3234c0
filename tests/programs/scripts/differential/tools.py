"""The module of each generated program: values, and functions that change and show them."""

import functools

import numpy


class Box:
    def __init__(self, items):
        self.items = items


def make(kind, size, first):
    items = [float(first)] + [0.5] * (size - 1)
    if kind in ("text", "bytes"):
        return str(first) * size if kind == "text" else b"%d" % first * size
    return {"list": list, "array": numpy.array, "box": Box, "dict": lambda items: {"w": items}}[kind](items)


def inner(value):
    while isinstance(value, (dict, Box, tuple)):
        value = value["w"] if type(value) is dict else value[0] if type(value) is tuple else value.items
    return value


def change(value):
    if not isinstance(inner(value), (str, bytes)):
        inner(value)[0] += 1


def show(value):
    return [type(value).__name__, len(inner(value)), str(inner(value)[0])]


def noting(function):
    @functools.wraps(function)
    def wrapper(*args, **keywords):
        return [function(*args, **keywords), len(args), [*keywords]]

    return wrapper


state = make("list", 1, 0)


def read():
    return state


class Config:
    state = make("list", 1, 0)
