"""Tasks that call a function of another app, and that have a schedule."""

from django_tasks import task
from vectors import embed

from ray_sched.django import periodic


@task
def index():
    return embed().result()


@periodic("0 3 1 1 *", args=("declared",))
@task(takes_context=True)
def fail(context, text):
    raise ValueError(f"{text} {context.attempt}")
