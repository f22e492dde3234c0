"""Commits payments with a task each, up to number 1000. It rolls back every tenth."""

import django

django.setup()
from bank.models import Payment
from bank.tasks import book
from django.db import transaction
from django.db.models import Max

for number in range((Payment.objects.aggregate(last=Max("number"))["last"] or 0) + 1, 1001):
    with transaction.atomic():
        Payment.objects.create(number=number, task=book.enqueue(number).id)
        print(number, flush=True)
        transaction.set_rollback(number % 10 == 0)
