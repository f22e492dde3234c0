"""Sends a function as an argument, after a change of its module's large variable."""

import functools

import joblib
import tables

import ray_sched

client = ray_sched.connect(timeout_s=60)


tables.table, w = [0.5] * 10_000, [0]
print(client.submit(functools.partial(tables.size, w), w).result())
tables.table = [0.5] * 20_000
with client.joblib():
    print(joblib.Parallel()([joblib.delayed(tables.size)()] * 2))
