"""Starts calls that never return, and prints the program's id. The argument names what it does then."""

import os
import signal
import sys
import time
import types

import ray_sched

client = ray_sched.connect()


@client.function
def forever():
    while True:
        time.sleep(0.01)


@client.function
def calls_another():
    return forever().result()


@client.dag
def graph():
    return forever()


def start(**options):
    functions = [each.options(**options) for each in (graph, calls_another, forever)]
    calls = [functions[min(number, 2)]() for number in range(60)]
    print(calls[-1].id[:16], flush=True)


def wait():
    while True:
        signal.pause()


def waits():
    shared = client.share(1)
    os.symlink(shared.key, "key")
    start()
    wait()


def has_forked():
    start()
    os.fork()
    wait()


def is_a_notebook():
    start()
    kernel = types.SimpleNamespace(initialized=lambda: True)  # what a process of ipykernel has
    sys.modules["ipykernel.kernelapp"] = types.SimpleNamespace(IPKernelApp=kernel)


def sleeps():
    start()
    wait()


def closes_its_client():
    start()
    client.close()
    wait()


def ends():
    start()


def has_detached_calls():
    start(detached=True)
    wait()


def has_calls_with_keys():
    start(key=os.getcwd())
    wait()


globals()[sys.argv[1]]()
