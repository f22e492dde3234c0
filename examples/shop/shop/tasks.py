"""The background work of the shop."""

from datetime import timedelta

from django.core import mail
from django.utils import timezone
from django_tasks import task  # Django 6 has it, too: from django.tasks import task

from shop.models import Order

PRICES = {"apples": 3, "bread": 2}


@task(priority=10)
def charge(number: int) -> int:
    """Take the money, and then confirm the order. The task fails for an unknown article."""
    price = PRICES[Order.objects.get(number=number).article]
    Order.objects.filter(number=number).update(paid=price)
    send_mail.enqueue(number, "Thank you for your order.")
    send_mail.using(run_after=timezone.now() + timedelta(days=3)).enqueue(number, "How was it?")
    return price


@task(queue_name="mail")
def send_mail(number: int, text: str) -> None:
    mail.send_mail(f"Order {number}", text, "shop@example.org", ["customer@example.org"])
