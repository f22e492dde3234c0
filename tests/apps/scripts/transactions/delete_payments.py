"""Deletes the payments of earlier tests, and notes the jobs from tests of another database."""

import pathlib

import django

django.setup()
from bank.models import Payment
from bank.tasks import book

import ray_sched

Payment.objects.all().delete()
pathlib.Path("earlier").write_text(" ".join(job.id for job in ray_sched.connect().iter_jobs(function=book)))
