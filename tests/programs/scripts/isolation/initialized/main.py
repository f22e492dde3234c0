"""Checks that what an initializer has set is there in each call, while the client changes a variable."""

import atexit
import pathlib
import sqlite3

import model

import ray_sched

connection, seen = None, 0


def initialize():
    global connection
    connection = sqlite3.connect(":memory:", check_same_thread=False)
    model.load()
    atexit.register(pathlib.Path("hook").touch)


def look():
    return connection.execute("select 1").fetchone(), model.weights, model.names, model.scale


def count():
    global seen
    seen += 1
    return look()


def nested():
    return ray_sched.connect().submit(look).result()


with ray_sched.connect(initializer=initialize) as client:
    for scale in 1, 2:
        model.scale = scale
        for function in count, look, nested, count:
            found = client.function(function, affinity="one")().result()
            assert found == ((1,), "loaded", ["a"], scale), (function, found)
