"""Prints whether a function has got its own alarm, and the error of functions that reach their time limit."""

import atexit
import signal
import time
from pathlib import Path

import ray_sched


def alarmed():
    caught = []
    signal.signal(signal.SIGALRM, lambda number, frame: caught.append(number))
    signal.setitimer(signal.ITIMER_REAL, 0.01)
    time.sleep(0.2)
    return caught == [signal.SIGALRM]


def slow():
    atexit.register(Path("hook").touch)
    try:
        time.sleep(600)
    finally:
        Path("finally").touch()


def waiting():
    try:
        ray_sched.connect().submit(time.sleep, 3).result()
    finally:
        Path("finally of a wait").touch()


client = ray_sched.connect()
print(client.function(alarmed, time_limit_s=60)().result())
print(*{type(client.function(f, time_limit_s=1)().exception()).__name__ for f in (slow, waiting)})
