"""`python manage.py test` needs no group: Django's dummy backend only records the tasks."""

from django.core import mail
from django.test import TestCase, override_settings

from shop import tasks
from shop.models import Order

RECORDED = {"default": {"BACKEND": "django_tasks.backends.dummy.DummyBackend", "QUEUES": []}}


@override_settings(TASKS=RECORDED)
class Orders(TestCase):
    def test_an_order_is_charged_once(self) -> None:
        self.client.post("/orders/17/apples")
        self.client.post("/orders/17/apples")
        [enqueued] = tasks.charge.get_backend().results
        assert enqueued.task.call(*enqueued.args) == 3
        assert Order.objects.get(number=17).paid == 3

    def test_a_mail_is_sent(self) -> None:
        tasks.send_mail.call(17, "Thank you.")
        assert mail.outbox[0].subject == "Order 17"
