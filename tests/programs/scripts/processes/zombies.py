"""Functions start short processes in each way, and wait for none of them."""

import multiprocessing
import os
import subprocess
import time

import ray_sched


def start_and_forget():
    orphans = subprocess.check_output("for n in $(seq 50); do sleep 0.1 & echo $!; done", shell=True)
    forked = multiprocessing.Process(target=time.sleep, args=(0.1,))
    forked.start()
    dropped = [subprocess.Popen(["sleep", "0.5"]).pid for _ in range(5)]
    return [*map(int, orphans.split()), forked.pid, *dropped]


pids = ray_sched.connect().submit(start_and_forget).result()
deadline = time.monotonic() + 60
while left := [pid for pid in pids if os.path.exists(f"/proc/{pid}")]:
    assert time.monotonic() < deadline, [pids.index(pid) for pid in left]
    time.sleep(0.1)
print("reaped")
