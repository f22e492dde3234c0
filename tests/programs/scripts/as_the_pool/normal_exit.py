"""Exits while maps and a call that waits for another are pending."""

import itertools
import os
import pathlib
import time

import ray_sched

client = ray_sched.connect(timeout_s=60)


def save(folder, number):
    pathlib.Path(folder, str(number)).touch()


ray_sched.client.mapping.MOST_AHEAD = 200
os.mkdir("saved")
here = os.path.abspath("saved")
client.map(save, [here] * 500, range(500))
client.map(save, itertools.repeat(here), iter(range(500, 1000)))
client.submit(save, here, client.submit(lambda: time.sleep(0.5)))
