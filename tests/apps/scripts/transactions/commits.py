"""The rules for transactions and savepoints that hold with the outbox and without it."""

import pytest
from bank.models import Payment
from bank.tasks import exists
from django.db import transaction
from django_tasks import exceptions, signals
from helpers import ended, have_jobs, rolled_back

from ray_sched.django import sender


def check_commits():
    sender.WAIT_S = 60  # for a busy machine
    Payment.objects.all().delete()
    announced = []
    signals.task_enqueued.connect(lambda task_result, **rest: announced.append(task_result.id), weak=False)

    with transaction.atomic():
        first = exists.enqueue(1, text="\0\ud800 ä", big=2**70)
        with rolled_back():
            in_savepoint = exists.enqueue(1)
        with transaction.atomic():
            second = exists.enqueue(1)
        third = exists.enqueue(1)
        eager = exists.using(queue_name="eager").enqueue(1)
        assert have_jobs(first, in_savepoint, second, third, eager) == [False] * 4 + [True]
        assert ended(eager).return_value is False
        Payment.objects.create(number=1)
    assert have_jobs(first, in_savepoint, second, third) == [True, False, True, True]
    assert [ended(each).return_value for each in (first, second, third)] == [True] * 3
    assert exists.get_result(first.id).kwargs == {"text": "\0\ud800 ä", "big": 2**70}
    assert announced == [eager.id, first.id, second.id, third.id]

    with rolled_back():
        undone = exists.enqueue(1)
    with transaction.atomic():
        for result in in_savepoint, undone:
            with pytest.raises(exceptions.TaskResultDoesNotExist):
                result.refresh()
    assert have_jobs(undone, in_savepoint) == [False, False]

    with transaction.atomic():
        before = exists.enqueue(1)
        savepoint = transaction.savepoint()
        undone = exists.enqueue(1)
        transaction.savepoint_rollback(savepoint)
        with pytest.raises(exceptions.TaskResultDoesNotExist):
            undone.refresh()
        after = exists.enqueue(1)
        transaction.savepoint_rollback(transaction.savepoint())
    assert have_jobs(before, undone, after) == [True, False, True]

    with transaction.atomic():
        asked, other = exists.enqueue(1), exists.enqueue(1)
        assert ended(asked).return_value is True
        assert have_jobs(asked, other) == [True, False]
    assert ended(asked).attempts == 1 and have_jobs(other) == [True] and announced.count(asked.id) == 1

    with transaction.atomic("other"):
        late = exists.enqueue(2)
        assert have_jobs(late) == [False]
        Payment.objects.using("other").create(number=2)
    assert ended(late).return_value is True
    with rolled_back("other"):
        undone = exists.enqueue(1)
    assert have_jobs(undone) == [False]
