"""Changes large variables in place, between calls that have their reader as an argument."""

import sys

import joblib
import tables

import ray_sched


def apply(function):
    return function()


def apply_and_read(function):
    assert function() == tables.first()
    return function()


def with_joblib():
    with client.joblib():
        return joblib.Parallel(2)([joblib.delayed(tables.first)()])[0]


client = ray_sched.connect()
ways = {
    "joblib": with_joblib,
    "submit": lambda: client.submit(apply_and_read, tables.first).result(),
    "map": lambda: next(client.map(apply_and_read, [tables.first])),
    "function": lambda: client.function(apply_and_read)(tables.first).result(),
    "only the argument": lambda: client.submit(apply, tables.first).result(),
    "the argument of a job": lambda: client.function(apply).enqueue(tables.first).result(),
}
for tables.weights[0], tables.counts[0] in (0, 0), (1, 0), (1, 2), (0, 0):
    print(*ways[sys.argv[1]]())
