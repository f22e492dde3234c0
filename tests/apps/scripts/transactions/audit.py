"""Checks that each payment of `web_worker.py` has one job, and that no job ran twice."""

import pathlib

import django

django.setup()
from bank.models import Payment
from bank.tasks import book
from helpers import until

import ray_sched
from ray_sched.django.models import OutboxRow

client, payments = ray_sched.connect(), dict(Payment.objects.values_list("task", "number"))
assert sorted(payments.values()) == [number for number in range(1, 1001) if number % 10]
until(lambda: not OutboxRow.objects.exists())
until(lambda: not any(client.jobs(function=book, state=state) for state in ("waiting", "running")))
earlier = {*pathlib.Path("earlier").read_text().split()}
jobs = [job for job in client.iter_jobs(function=book) if job.id not in earlier]
assert sorted(job.id for job in jobs) == sorted(payments)
booked = [*map(int, pathlib.Path("booked").read_text().split())]
interrupted = [job for job in jobs if job.state != "done"]  # the task has no retries
assert len(interrupted) < 100 and all(" while " in job.error for job in interrupted), interrupted
assert len(booked) == len({*booked})
assert {payments[job.id] for job in jobs if job.state == "done"} <= {*booked} <= {*payments.values()}
