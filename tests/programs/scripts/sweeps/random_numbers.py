"""Prints how many different numbers the items of a map draw from each kind of generator."""

import random
import time
import warnings
from random import randrange

import numpy as np
from numpy.random import rand

import ray_sched

client = ray_sched.connect()


def own(x):
    time.sleep(0.005)
    return randrange(10**9), random.random(), rand(), np.random.rand(), random.Random(x).random()


def pooled(x):
    import multiprocessing

    with multiprocessing.Pool(2) as pool:
        return pool.map(one, range(2), chunksize=1)


def one(x):
    time.sleep(0.01)
    return np.random.rand()


generators = random.Random(0), np.random.default_rng(0), np.random.RandomState(0)


def sent(x):
    return generators[x].random()


with warnings.catch_warnings():
    warnings.simplefilter("error")
    for numbers in zip(*client.map(own, range(30)), strict=True):
        print(len(set(numbers)))
    print(len({number for numbers in client.map(pooled, range(10)) for number in numbers}))
print(len([*client.map(sent, range(3))]))
