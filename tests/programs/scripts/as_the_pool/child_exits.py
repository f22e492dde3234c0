"""Forks a child that closes the client while the parent's large arguments are in use."""

import os
import pathlib
import sys
import time

import numpy

import ray_sched

client = ray_sched.connect(timeout_s=60)


def until(name):
    while not os.path.exists(name):
        time.sleep(0.01)


def save(folder, number):
    pathlib.Path(folder, str(number)).touch()


gate = client.submit(until, os.path.abspath("go"))
futures = [client.submit(lambda data, _: data.sum(), numpy.ones(100_000), gate) for _ in range(12)]
if not os.fork():
    with client:
        sys.exit()
print(os.wait()[1])
save(".", "go")
print({int(future.result()) for future in futures})
