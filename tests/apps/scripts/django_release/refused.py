"""Checks tasks that the group can never accept."""

import datetime
import time

import django
import pytest

django.setup()
from shop.tasks import index

import ray_sched
from ray_sched.django.jobs import TaskJob
from ray_sched.django.models import OutboxRow

never = index.using(run_after=datetime.datetime(9999, 1, 1, tzinfo=datetime.UTC))
with pytest.raises(ray_sched.InvalidArgumentError):
    never.enqueue()
assert not OutboxRow.objects.exists()

job = TaskJob.new(never, (), {})  # as an earlier version has left it
OutboxRow.objects.create(id=job.id, job=job.as_json())
while not (result := index.get_result(job.id)).is_finished or OutboxRow.objects.exists():
    time.sleep(0.05)
assert (result.status, result.attempts) == ("FAILED", 1)
assert "the task was refused" in result.errors[0].traceback
assert job.id in [each.id for each in ray_sched.connect().jobs(state="failed")]
