"""Uses one client in a parent and in two forked children."""

import os
import pathlib
import sys
import time

import ray_sched

client = ray_sched.connect(timeout_s=60)


def until(name):
    while not os.path.exists(name):
        time.sleep(0.01)


def save(folder, number):
    pathlib.Path(folder, str(number)).touch()


square = client.function(lambda x: x * x)
counter = client.counter(f"forks {time.time()}")
counter.add(square(1).result())
shared = client.share(5)
parents = client.submit(until, os.path.abspath("go"))
for _ in range(2):
    if not os.fork():
        counter.add(10)
        assert [future.result() for future in [*map(square, range(100))]] == [*client.map(square, range(100))]
        assert square(shared).result() == square(client.share(5)).result() == 25
        try:
            parents.result()
        except ray_sched.NotRunningError:
            sys.exit()
print(os.wait()[1], os.wait()[1])
save(".", "go")
counter.add(100)
print(counter.value, parents.result(), square(shared).result())
