"""Uses signals in a function, and in processes that a function starts."""

import signal

import ray_sched

client = ray_sched.connect()


def with_alarm():
    signal.signal(signal.SIGALRM, lambda number, frame: caught.append(number))
    caught = []
    signal.setitimer(signal.ITIMER_REAL, 0.01)
    signal.pause()
    return caught == [signal.SIGALRM]


def in_process():
    from concurrent.futures import ProcessPoolExecutor

    with ProcessPoolExecutor(1) as pool:
        return pool.submit(with_alarm).result()


def interrupted():
    import subprocess

    process = subprocess.Popen(["sleep", "600"])
    process.send_signal(signal.SIGINT)
    return process.wait() == -signal.SIGINT


try:
    client.submit(with_alarm).result(timeout=100)
except ValueError as error:
    print("main thread" in str(error))
print(client.submit(in_process).result(timeout=100), client.submit(interrupted).result(timeout=100))
