"""Makes calls from greenlets. With the argument `late`, gevent patches after ray_sched is imported."""

import sys

if sys.argv[1] == "late":
    import ray_sched.client.connecting

from gevent import monkey

monkey.patch_all()

import os
import pathlib
import time

import gevent

import ray_sched

client = ray_sched.connect(timeout_s=60)


def until(name):
    while not os.path.exists(name):
        time.sleep(0.01)


def save(folder, number):
    pathlib.Path(folder, str(number)).touch()


go = os.path.abspath("go")
waiting = gevent.spawn(lambda: client.submit(until, go).result())
others = [gevent.spawn(lambda x=x: client.submit(pow, x, 2).result()) for x in range(20)]
print(sum(each.get() for each in others), sum(client.map(abs, range(1000))))
client.put("gevent", 1)
print(client.get("gevent"), client.submit(len, bytes(1_000_000)).result())
save(".", "go")
print(waiting.get())
