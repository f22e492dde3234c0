import os

SECRET_KEY = "key"
INSTALLED_APPS = ["django_tasks", "shop", *os.environ["OUTBOX_APP"].split()]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["SHOP_DATABASE"]}}
TASKS = {"default": {"BACKEND": "ray_sched.django.Backend"}}
