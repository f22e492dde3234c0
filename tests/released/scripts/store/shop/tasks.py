import os
from importlib import resources

from django_tasks import task

import ray_sched


@ray_sched.function(retries=2)
def edition():
    """Return a data file and a variable of the release."""
    return resources.files("shop").joinpath("edition.txt").read_text(), os.environ["EDITION"]


if hasattr(ray_sched, "Periodic"):

    @ray_sched.function(schedule="0 4 29 2 *")
    def clean_up():
        return os.environ["EDITION"]


@task
def receipt(order, *, note):
    return f"{note} {order}"
