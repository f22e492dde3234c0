"""Sends a series of arrays, and prints the numbers of transfers and of new cache files."""

import glob
import sys

import numpy as np

import ray_sched
from ray_sched.blobs.transfers import BlobServer

sent, serve = [], BlobServer._serve
BlobServer._serve = lambda *args: (b" get " in args[2] and sent.append(args)) or serve(*args)
client, random = ray_sched.connect(sys.argv[1]), np.random.default_rng().random
total = client.function(lambda values: values.sum())
files = client.function(lambda: {*glob.glob("/dev/shm/*/cache-*-" + host + "/*constants*")})
host, kept = sys.argv[1], random(200_000)
before = files().result()
for value in (1, 2, 1, 2):  # their samples are the same
    kept[1] = value
    assert total(kept).result() == kept.sum()
print(len(sent))
for size in (300_000, 100_000, 400_000, 200_000, 100_000, 300_000):
    new = random(size)
    assert total(new).result() == new.sum() and total(kept[:-2]).result() == kept[:-2].sum()
print(len(sent), len(files().result() - before))
