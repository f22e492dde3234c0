"""Decorated functions: recursive, async, a generator, and one that imports another when it runs."""

import threading

import ray_sched

lock = threading.Lock()


@ray_sched.function(retries=1)
def even(n):
    with lock:
        pass
    return n == 0 or odd.enqueue(n - 1).result()


@ray_sched.function
def odd(n):
    return n != 0 and even(n - 1).result()


@ray_sched.function
async def power(base, *, exponent=2):
    return base**exponent


@ray_sched.function
def words(text):
    yield from text.split()


@ray_sched.function
def lazily():
    from kinds_late import late

    return late.enqueue().result()
