"""A module with variables, and with every kind of function that reads them."""

import contextlib
import functools
import threading

scale, offset, names, connection, table = 1, 0, [], None, bytes(100_000)
UNSET, lock = object(), threading.Lock()


class Missing:
    pass


MISSING = Missing()


def scaled(x):
    return x * scale


def is_unset(x=UNSET, *, y=MISSING):
    return x is UNSET and y is MISSING


def listed(given=names):
    return given, given is names


def connected():
    return connection is not None


def first():
    return table[0]


def by_name(name):
    return globals()[name]


@functools.cache
def cached(x):
    return x * scale


@contextlib.contextmanager
def managed():
    yield scale


@functools.singledispatch
def dispatched(x):
    return 0


@dispatched.register
def _(x: int):
    return x * scale


class Config:
    rate = 0

    @classmethod
    def get(cls):
        return cls.rate


class Special(Config):
    pass


class Cached:
    rate = 1

    @classmethod
    @functools.cache
    def of_class(cls):
        return cls.rate * scale

    @staticmethod
    @functools.cache
    def static():
        return Cached.rate * scale

    @functools.cache  # noqa: B019
    def method(self):
        return self.rate * scale


class Inherited(Cached):
    rate = 1


def rate():
    return Config.rate


class Scaler:
    def apply(self, x):
        return x * scale

    __call__ = apply

    @property
    def value(self):
        return scale

    @functools.cached_property
    def once(self):
        return scale


def adjustable(function):
    factor = 1

    @functools.wraps(function)
    def wrapper():
        return function() * factor + wrapper.extra

    def adjust(value):
        nonlocal factor
        factor = value

    wrapper.adjust, wrapper.extra = adjust, 0
    return wrapper


@adjustable
def one():
    return 1
