"""An installed package that wraps the program's functions."""

import functools


def scaled(factor):
    def decorate(function):
        @functools.wraps(function)
        def wrapper(*args, **keywords):
            return factor * function(*args, **keywords)

        return wrapper

    return decorate


class Mixin:
    """Wraps a method of each subclass, as scikit-learn's `TransformerMixin` does."""

    def __init_subclass__(cls):
        if "transform" in vars(cls):
            cls.transform = scaled(2)(cls.transform)
