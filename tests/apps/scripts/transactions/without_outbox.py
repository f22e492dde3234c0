"""Checks commits in a project that has no outbox."""

import django
import pytest

django.setup()
from commits import check_commits
from django.db import transaction
from django_tasks import task

import ray_sched

check_commits()


@task
def new(): ...


with transaction.atomic(), pytest.raises(ray_sched.FunctionNotFoundError):  # in time for a rollback
    new.enqueue()
