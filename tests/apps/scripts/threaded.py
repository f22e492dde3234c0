"""An app whose calls overlap, and that flushes at its exit."""

import atexit
import contextlib
import contextvars
import decimal
import os
import pathlib
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import ray_sched

THREADS = 4
barrier = threading.Barrier(THREADS, timeout=90)
local = threading.local()
tenant = contextvars.ContextVar("tenant", default="")
atexit.register(pathlib.Path(f"flushed {os.getpid()}").touch)
decimal.getcontext().prec = 12


@contextlib.contextmanager
def around():
    local.id = ray_sched.current_call().id
    yield


@ray_sched.function
def meet(number):
    print("before", number, end=" ")
    assert decimal.getcontext().prec == 12
    decimal.getcontext().prec = 20 + number
    barrier.wait()
    assert decimal.getcontext().prec == 20 + number
    print("after", number)
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: alone().result()).result()
    return local.id


@ray_sched.function(threads=1)
def alone():
    return threading.current_thread().name


async def sign_in():
    tenant.set("acme")


@ray_sched.function(setup=sign_in)
def threaded_settings():
    return tenant.get(), decimal.getcontext().prec


@ray_sched.function(threads=1)
def plain_settings():
    return tenant.get(), decimal.getcontext().prec


@ray_sched.function
async def async_settings():
    return tenant.get(), decimal.getcontext().prec


@ray_sched.function
def hold(number):
    pathlib.Path(f"started {number}").touch()
    while not os.path.exists("go"):
        time.sleep(0.02)
    return os.getpid()


@ray_sched.function(time_limit_s=0.5)
def keep_gil():
    re.match("(a+)+$", "a" * 60 + "b")
