"""The variable RETRIES configures the queue. The web workers of the tests keep the default."""

import os

SECRET_KEY = "key"
TIME_ZONE = "Asia/Tokyo"
INSTALLED_APPS = ["django_tasks", "ray_sched.django", "shop"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
OPTIONS = {"retries": int(os.environ.get("RETRIES", "1")), "retry_delay_s": 0.01, "concurrency": 2}
TASKS = {"default": {"BACKEND": "ray_sched.django.Backend", "OPTIONS": OPTIONS}}
