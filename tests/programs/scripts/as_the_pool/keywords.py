"""Submits functions with unusual keyword arguments, and one that uses an event loop."""

import asyncio
import functools

import ray_sched

client = ray_sched.connect(timeout_s=60)


def noting(function):
    @functools.wraps(function)
    def wrapper(*args, **kwargs):
        return args, kwargs

    return wrapper


@noting
def work(x, large=False, last=0):
    pass


print(client.submit(work, 1, last=(2,), large=True).result())
print(client.submit(work, 1, only_for_the_decorator=2).result())
print(client.submit(dict, self=2, fn=3, library=4).result())


def in_loop():
    import sys

    loop = asyncio.get_event_loop() if sys.version_info < (3, 14) else asyncio.new_event_loop()
    try:
        return loop.run_until_complete(asyncio.sleep(0, 5))
    finally:
        loop.close()


print([client.submit(in_loop).result() for _ in range(5)])
