"""Functions use Ray as a script would, with its start and its end."""

import ray_sched

client = ray_sched.connect()


def with_shutdown():
    import ray

    ray.init(ignore_reinit_error=True)
    ray.shutdown()
    with ray.init(ignore_reinit_error=True):
        return ray.get(ray.put(True))


def exits():
    import ray

    ray.actor.exit_actor()


def is_connected():
    import ray

    return ray.is_initialized()


print(client.submit(with_shutdown).result(timeout=100))
print(all(client.map(lambda _: with_shutdown(), range(20), timeout=100)))
print(type(client.submit(exits).exception(timeout=100)).__name__)
print(all(client.map(lambda _: is_connected(), range(20), timeout=100)))
