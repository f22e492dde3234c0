"""Checks commits, the rows of the outbox, and its sweeps."""

import django
import pytest

django.setup()
from bank.tasks import exists
from commits import check_commits
from django.core import management
from django.db import connection, transaction
from django_tasks import exceptions, task
from helpers import ended, have_jobs, mails, rolled_back, until

from ray_sched.django import outbox
from ray_sched.django.models import OutboxRow

check_commits()


@task
def new(): ...


management.call_command("makemigrations", "ray_sched", "--check", "--dry-run")
until(lambda: not OutboxRow.objects.exists())

with transaction.atomic(), connection.cursor() as cursor:
    cursor.execute("SAVEPOINT own")
    undone = exists.enqueue(1)
    cursor.execute("ROLLBACK TO SAVEPOINT own")
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        undone.refresh()
assert have_jobs(undone) == [False]

waiting = new.enqueue()
waiting.refresh()
assert waiting.status == "READY"
assert mails("__main__.new is not deployed")

with pytest.raises(ZeroDivisionError), transaction.atomic():
    transaction.on_commit(lambda: 1 / 0)  # Django then drops the later hooks
    swept = exists.enqueue(1)
assert ended(swept).return_value is True
until(lambda: [*OutboxRow.objects.values_list("id", flat=True)] == [waiting.id])
OutboxRow.objects.all().delete()

sent = []
outbox._read, outbox._send = list, lambda ids: sent.extend(ids) or ids
with rolled_back():  # so that the app sees none of these rows
    OutboxRow.objects.all().delete()
    OutboxRow.objects.bulk_create(OutboxRow(id) for id in ["dead-1", "dead-2", "sending-1", "sending-2"])
    oldest = outbox.sweep(())
    OutboxRow.objects.filter(id="sending-1").delete()
    oldest = outbox.sweep(oldest)
    assert sent == ["dead-1", "dead-2"]
    outbox.sweep(oldest)
    assert sent == ["dead-1", "dead-2", "sending-2"]
