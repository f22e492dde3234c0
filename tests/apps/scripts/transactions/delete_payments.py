"""Deletes the payments of earlier tests."""

import django

django.setup()
from bank.models import Payment

Payment.objects.all().delete()
