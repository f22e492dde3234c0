from pathlib import Path

SECRET_KEY = "only for this example"
ALLOWED_HOSTS = ["localhost", "127.0.0.1"]
ROOT_URLCONF = "shop.views"
INSTALLED_APPS = ["django_tasks", "ray_sched.django", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": Path(__file__).parent / "shop.db",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # several processes write
    }
}
EMAIL_BACKEND = "django.core.mail.backends.console.EmailBackend"  # `ray-sched logs` shows the mails

TASKS = {
    "default": {
        "BACKEND": "ray_sched.django.Backend",
        "QUEUES": ["default", "mail"],
        "OPTIONS": {"queues": {"mail": {"retries": 20, "retry_delay_s": (10, 3600), "rate": "100/min"}}},
    }
}
