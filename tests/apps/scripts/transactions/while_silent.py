"""Enqueues tasks while this process waits forever for the group's reply."""

import django

django.setup()
import threading

from bank.tasks import exists
from helpers import ended

from ray_sched.django import outbox

sends = []
outbox.send_jobs = lambda jobs: sends.append(jobs) or threading.Event().wait()
results = [exists.enqueue(-1) for _ in range(3)]
assert [ended(each).return_value for each in results] == [False] * 3 and len(sends) == 1
