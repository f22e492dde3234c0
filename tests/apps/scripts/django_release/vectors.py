"""A model that is deployed as an app of its own."""

import os

import ray_sched


@ray_sched.function
def embed():
    return os.environ.get("APP")
