"""Waits for the first error, and adds callbacks that raise SystemExit."""

import concurrent.futures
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


class Unreadable:
    def __reduce__(self):
        return divmod, (1, 0)


go = os.path.abspath("go")
slow = client.submit(until, go)
for fail in (lambda: time.sleep(0.3) or 1 / 0, lambda: time.sleep(0.3) or Unreadable()):
    failing = client.submit(fail)
    done, _ = concurrent.futures.wait([slow, failing], return_when=concurrent.futures.FIRST_EXCEPTION)
    print(done == {failing})

futures = [client.submit(lambda x, y: y, slow, number) for number in range(50)]
for future in futures[::10]:
    future.add_done_callback(lambda _: sys.exit())
save(".", "go")
concurrent.futures.wait(futures)
print(sum(future.result() for future in futures), client.submit(abs, -1).result())
