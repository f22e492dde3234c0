"""Waits for the task whose id is the argument."""

import sys

import django

django.setup()
from bank.tasks import exists
from helpers import ended

assert ended(exists.get_result(sys.argv[1])).return_value is False
