"""Sends one array to six calls, prints the number of transfers, and exits while other calls are pending."""

import sys
import time

import numpy as np

import ray_sched
from ray_sched.blobs.transfers import BlobServer
from ray_sched.client.calls.shutdown import ClientShutdown


def checked_leave(self, leave=ClientShutdown.leave, **options):
    if sent:  # without this thread of pyzmq, the memory of a transfer is freed while it is sent
        assert sys.modules["zmq.utils.garbage"].gc.is_alive()
    leave(self, **options)


ClientShutdown.leave = checked_leave
sent, serve = [], BlobServer._serve
BlobServer._serve = lambda *args: (b" get " in args[2] and sent.append(args)) or serve(*args)
client, array = ray_sched.connect(sys.argv[1]), np.random.default_rng().random(1_000_000)
futures = [client.submit(lambda values, x: values.__iadd__(x), array, x) for x in range(6)]
assert all((future.result() == array + x).all() and future.large for x, future in enumerate(futures))
print(len(sent))


def note(values, key, x):
    time.sleep(0.3)
    ray_sched.library().set(key).add(x)


for x in range(6):  # some run when the program ends, and some wait
    client.submit(note, array + x, sys.argv[2], x)
