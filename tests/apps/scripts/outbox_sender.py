"""Drives an `OutboxSender` with a fake group, and prints the rows that it deletes at the exit."""

import atexit
import itertools
import threading
import time

import django
from django.conf import settings

settings.configure(INSTALLED_APPS=["django_tasks"])
django.setup()
from ray_sched.django import sender

sends, deleted, is_open = [], [], threading.Event()
atexit.register(lambda: print(deleted[-1]))  # it runs after the sender's hook


def send(jobs):
    sends.append([*jobs])
    is_open.wait()
    return [job for job in jobs if job != "lost"]


def commit(*jobs):
    own.add(jobs)
    own.after_commit(waits=False)


def until(holds):
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.01)


sender.WAIT_S, sender.DELETE_S, sender.LAST_DELETE_S = 60, 60, 0.05
own = sender.OutboxSender(send, deleted.append)
is_open.set()
commit("first")
until(lambda: deleted == [["first"]])

is_open.clear()  # commits do not wait for the group, and share its next write
commit("alone")
until(lambda: len(sends) == 2)
commit("a")
commit("b")
is_open.set()
own.wait()
assert sends[1:] == [["alone"], ["a", "b"]]
until(lambda: [*itertools.chain(*deleted[1:])] == ["alone", "a", "b"] and threading.active_count() == 1)

is_open.clear()  # commits give up on a silent group, and too many rows are left to the sweeps
sender.WAIT_S, sender.LAST_DELETE_S, sender.MAX_UNSENT = 0.05, 60, 1
commit("slow")
own.wait()
commit("queued")
commit("left")
sender.WAIT_S, sender.MAX_UNSENT = 60, 10
threading.Timer(0.2, is_open.set).start()
own.wait(60)  # a lookup does not give up
assert sends[3:] == [["slow"], ["queued"]]

is_open.clear()  # after a send to a group that is down, the sweeps get the rows behind it
sender.WAIT_S = 0.05
commit("lost")
own.wait()
commit("behind")
sender.WAIT_S = 60
is_open.set()
own.wait(60)
assert sends[5:] == [["lost"]]
commit("last")
