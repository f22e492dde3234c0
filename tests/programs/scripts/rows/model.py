"""A `setup` whose settings hold for one thread."""

import contextvars
import threading

import sklearn

local = threading.local()
mode = contextvars.ContextVar("mode", default="training")
table = None


def load():
    local.grad = False
    mode.set("inference")
    sklearn.set_config(working_memory=7)


def settings():
    return getattr(local, "grad", True), mode.get(), sklearn.get_config()["working_memory"]


async def async_settings():
    return settings()


def outer(remote):
    return remote().result()


def last():
    return int(table[-1])
