"""Enqueues Django's tasks, and prints their ids. They stay in the outbox if the group is down."""

import datetime

import django

django.setup()

from django.db import transaction  # noqa: E402
from shop.tasks import receipt  # noqa: E402

later = datetime.datetime(2100, 1, 1, tzinfo=datetime.UTC)
with transaction.atomic():
    print(receipt.enqueue(17, note="now").id, receipt.using(run_after=later).enqueue(18, note="later").id)
