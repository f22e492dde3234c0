"""Enqueues a task while no group answers, and prints its id."""

import django

django.setup()
from bank.tasks import exists
from django.db import transaction

with transaction.atomic():
    result = exists.using(priority=3).enqueue(-1)
    result = exists.get_result(result.id)  # after the commit, the app may have sent it
assert (result.status, result.args, result.task.priority) == ("READY", [-1], 3)
print(result.id)
