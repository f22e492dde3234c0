"""The module that the tests of releases deploy."""

import logging
import os
import pathlib
import time

import ray_sched

leaked = []


@ray_sched.function
def version(*ignored):
    return os.environ["VERSION"]


@ray_sched.function
def double(x: "int") -> int:
    return x * 2


@ray_sched.function
def job(name):
    with open("jobs.txt", "a") as file:
        file.write(name + "\n")


@ray_sched.function
def wait_for(file):
    pathlib.Path("started").touch()
    while not os.path.exists(file):
        time.sleep(0.02)
    return os.environ["VERSION"], os.getpid()


@ray_sched.function
def leak(size):
    leaked.append(b"x" * size)
    return os.getpid()


@ray_sched.function
def log_level():
    return logging.root.level


logging.basicConfig(level=logging.INFO)


@ray_sched.function
async def nested():
    return await version()
