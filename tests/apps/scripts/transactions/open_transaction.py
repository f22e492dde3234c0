"""Checks that no commit waits for an open transaction that has enqueued a task."""

from concurrent.futures import ThreadPoolExecutor

import django

django.setup()
from bank.tasks import exists
from django.db import transaction
from helpers import ended

from ray_sched.django import sender
from ray_sched.django.models import OutboxRow

sender.WAIT_S = 60  # for a busy machine


def commit_tasks():
    """Return how many rows are left. The first commit of a process deletes its rows itself."""
    with transaction.atomic():
        ids = [exists.enqueue(1).id for _ in range(20)]
    return OutboxRow.objects.filter(id__in=ids).count()


with ThreadPoolExecutor() as other_connection, transaction.atomic():
    late = exists.enqueue(-1)
    assert other_connection.submit(commit_tasks).result(60) == 0
assert ended(late).return_value is False
