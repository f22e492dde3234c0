"""Looks tasks up while their commits have given up waiting for the group."""

import django

django.setup()
import threading

from bank.tasks import exists

import ray_sched
from ray_sched.django import outbox, sender

may_send, send_jobs = threading.Event(), outbox.send_jobs
sender.WAIT_S = 0.01
outbox.send_jobs = lambda jobs: may_send.wait() and send_jobs(jobs)
results = [exists.enqueue(-1) for _ in range(3)]
client = ray_sched.connect()
threading.Timer(0.2, may_send.set).start()
assert [client.future(each.id).result() for each in reversed(results)] == [False] * 3
