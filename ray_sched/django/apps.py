"""`ray_sched.django` as an entry of `INSTALLED_APPS`, which turns the outbox on."""

from django.apps import AppConfig

from ray_sched.releases import declarations


class OutboxConfig(AppConfig):  # type: ignore[misc]
    name = "ray_sched.django"
    label = "ray_sched"
    verbose_name = "ray_sched"

    def ready(self) -> None:
        if declarations.collected is not None:  # this process is an executor of the project's app
            from ray_sched.django.outbox import start_sweeping  # it needs the models

            start_sweeping()
