"""Crashes an executor whose function has started a process, and waits for that process to exit."""

import os
import time
from pathlib import Path

import ray_sched

client = ray_sched.connect()


def task(started):
    import multiprocessing

    process = multiprocessing.Process(target=time.sleep, args=(600,))
    process.start()
    with open(started, "w") as file:
        file.write(str(process.pid))
    os._exit(1)


def place():
    time.sleep(0.2)
    return os.getpid()


try:
    client.submit(task, os.path.abspath("started")).result(timeout=100)
except ray_sched.ExecutorDiedError:
    print("died")
while len({*client.map(lambda _: place(), range(9))}) < 3:  # until all three executors work
    pass
print("restarted")
command = f"/proc/{Path('started').read_text()}/cmdline"  # empty if the process has ended
while os.path.exists(command) and Path(command).read_text():
    time.sleep(0.1)
print("ended")
