"""A script's functions start processes with the start method in METHOD."""

import multiprocessing
import os
import pickle
import threading

import ray_sched

METHOD = os.environ["METHOD"]
DATA = bytes(2_000_000)
factor = lock = None


def pooled(function, method=METHOD):
    with multiprocessing.get_context(method).Pool(1) as pool:
        return pool.apply_async(function).get(60)


def read_factor():
    return factor


def size():
    return len(DATA)


def locked():
    with lock:
        return "ran"


def changed():
    global factor
    found = []
    for each in 1, 2:
        factor = each
        found.append(pooled(read_factor))
    return found


def changed_after_a_fork():
    pooled(read_factor, "fork")
    return changed()


def closure():
    context = multiprocessing.get_context(METHOD)
    queue = context.Queue()

    def put(x):
        queue.put(x)

    processes = [context.Process(target=put, args=(x,)) for x in range(3)]
    for process in processes:
        process.start()
    return sorted(queue.get(timeout=60) for _ in processes)


def in_process(function):
    process = multiprocessing.get_context(METHOD).Process(target=function)
    process.start()
    process.join()
    return process.exitcode or "ran"


def after_a_fork(function):
    pooled(function, "fork")
    return pooled(function)


def with_lock(run):
    global lock
    lock = threading.Lock()
    try:
        return run(locked)
    except (TypeError, pickle.PickleError):
        return "refused"


client = ray_sched.connect()
print("changed", client.submit(changed).result())
print("changed after a fork", client.submit(changed_after_a_fork).result())
print("large", client.submit(pooled, size).result())
print("closure", client.submit(closure).result())
for name, run in {"pool": pooled, "process": in_process, "after a fork": after_a_fork}.items():
    print(name, client.submit(with_lock, run).result())
