"""Ctrl-C in a map whose items never end."""

import os
import signal
import sys
import threading
import time
from pathlib import Path

import psutil

import ray_sched

client = ray_sched.connect(timeout_s=60)
(folder := Path("started")).mkdir()


def endless(item):
    (folder / str(os.getpid())).touch()
    threading.Event().wait()


def interrupt():
    while not any(folder.iterdir()):
        time.sleep(0.01)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)


signal.signal(signal.SIGINT, signal.default_int_handler)  # a shell may have us ignore it
results = client.map(endless, range(50), chunksize=int(sys.argv[1]))
threading.Timer(0.1, interrupt).start()
try:
    next(results)
except KeyboardInterrupt:
    while any(psutil.pid_exists(int(each.name)) for each in folder.iterdir()):
        time.sleep(0.01)
    print(client.submit(abs, -1).result())
while client.count_executors().present < 3:
    time.sleep(0.1)
