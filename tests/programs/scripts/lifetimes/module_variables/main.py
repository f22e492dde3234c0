"""Prints the files of a module's large variable. Its cache outlives the store's copy of that variable."""

import os
import time
from pathlib import Path

import model
import numpy as np

import ray_sched
from ray_sched.config import Constants


def mapped_files():
    paths = {line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines()}
    return {path for path in paths if "constants%2Fdata" in path}


def run(function):
    return client.function(function, affinity="one executor")().result()


client = ray_sched.connect()
before = run(mapped_files)
model.weights = np.frombuffer(os.urandom(2_000_000), dtype=np.uint8).copy()
token, _ = run(lambda: (model.token(), model.first_weight()))
files = run(mapped_files) - before
keys = ["funcs/" + file.rpartition("%2F")[2] for file in files]
while client.kvs.existing(keys):
    time.sleep(0.1)
time.sleep(Constants().reload_period_s + 1)
assert run(model.token) == token
print(*files, sep="\n")
