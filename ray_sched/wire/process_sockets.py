"""The sockets of this process, including those of libraries. A forked process has to close some of them."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Callable


def visit_sockets(visit: Callable[[socket.socket], object]) -> None:
    """Call `visit` with each socket, and ignore its OSError. A socket stays open unless `visit` closes it."""
    for descriptor in os.listdir("/dev/fd"):
        with contextlib.suppress(OSError):  # it is no socket, or closed
            found = socket.socket(fileno=int(descriptor))
            try:
                visit(found)
            finally:
                found.detach()  # otherwise, freeing the object would close the socket
