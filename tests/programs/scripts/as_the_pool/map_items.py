"""Maps over items and variables that the program or the function changes."""

import itertools
import sys

import ray_sched

client = ray_sched.connect(timeout_s=60)


def add(seen, x):
    seen.append(x)
    return len(seen)


print({*client.map(add, [[]] * 25, range(25))})


def fill(x):
    buffer = vars(sys).setdefault("buffer", [0])
    buffer[0] = x
    return buffer


print([*client.map(fill, range(1000))] == [[x] for x in range(1000)])

batch = [*range(1000)]
results = client.map(abs, batch)
batch.clear()
print(len([*results]))


def broken():
    yield from range(550)
    raise KeyError


got = []
try:
    got.extend(client.map(abs, broken()))
except KeyError:
    print(len(got))

scale = 1
results = client.map(lambda x: scale, range(12_000))
scale = 2
print(sum(results), sum(itertools.islice(client.map(abs, itertools.count(), buffersize=8), 100)))
