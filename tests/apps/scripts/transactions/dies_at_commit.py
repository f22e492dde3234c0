"""Prints the id of a task, and exits after the commit, before the task is sent."""

import os

import django

django.setup()
from bank.tasks import exists
from django.db import transaction

with transaction.atomic():
    transaction.on_commit(lambda: os._exit(0))
    print(exists.enqueue(-1).id, flush=True)
