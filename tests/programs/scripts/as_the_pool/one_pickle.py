"""Passes one object to a call in two ways. The function changes it through one, and reads the other."""

import os

import numpy

import ray_sched

client = ray_sched.connect(timeout_s=60)


def step(w, state, *others):
    w[0] += 1
    return int(state["w"][0])


class Model:
    def __init__(self, w):
        self.w = w

    def step(self, w):
        return step(w, vars(self))


remote = client.function(step)
same = client.function(lambda x: x)


@client.dag
def graph(w, state):
    constant = [0]
    return same([remote(w, state), remote(w, state=state), remote(constant, {"w": constant})])


client.put("pool", 1)
others = client.submit(abs, 1), client.share(2), ray_sched.CloudburstReference("pool")
for w in ([0], [0] * 100_000, numpy.zeros(2), numpy.zeros(100_000)):
    state, model = {"w": w}, Model(w)
    futures = [
        client.submit(step, w, state, *others),
        client.submit(step, state=state, w=w),
        remote.options(key=f"{os.getpid()} {type(w)} {len(w)}")(w, state),
        client.submit(model.step, w),
    ]
    mapped = *client.map(step, [w] * 2, [state] * 2), *client.map(model.step, [w])
    print(*[future.result() for future in futures], *mapped, *graph(w, state).result(), int(w[0]))
