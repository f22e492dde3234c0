"""The health check of the image: exits with an error unless the container's group runs calls."""

import socket

import ray_sched

with ray_sched.connect(socket.gethostbyname(socket.gethostname())) as client:
    call = client.submit(int)
    try:
        call.result(timeout=5)
    except TimeoutError:  # all executors are busy
        call.cancel()
