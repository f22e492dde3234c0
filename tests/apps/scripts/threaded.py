"""An app whose calls overlap, and that flushes at its exit."""

import atexit
import contextlib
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


@ray_sched.function
def hold(number):
    pathlib.Path(f"started {number}").touch()
    while not os.path.exists("go"):
        time.sleep(0.02)
    return os.getpid()


@ray_sched.function(time_limit_s=0.5)
def keep_gil():
    re.match("(a+)+$", "a" * 60 + "b")
