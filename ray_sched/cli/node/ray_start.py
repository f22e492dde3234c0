"""Runs `ray start`, and postpones Ray's dashboard, client server and log monitor.

No call needs these helpers. But Ray starts a head node only after the dashboard, which takes several seconds.

A process runs this module with a socket as its standard input. It sends a byte when Ray's node is up, and
starts the helpers when it gets one back.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import IO, Final

from ray_sched.cluster import ray_internals
from ray_sched.cluster.bulk_imports import import_ray

_NEXT: Final = b"."


class RayStart:
    """Runs a `ray start` command, and returns when the node is up or the command has failed."""

    def __init__(self, words: Sequence[str], output: IO[str]) -> None:
        self._socket, other = socket.socketpair()
        with other:
            command = [sys.executable, "-m", __name__, *words[1:]]
            self._process = subprocess.Popen(command, stdin=other.fileno(), stdout=output, stderr=output)
        self.is_up = self._socket.recv(1) == _NEXT
        if not self.is_up:
            self.finish()

    def finish(self) -> None:
        """Start the helpers, and wait for them."""
        with self._socket, contextlib.suppress(OSError):  # the process has failed
            self._socket.send(_NEXT)
        self._process.wait()


def _main() -> None:
    from importlib.metadata import entry_points

    parent = os.dup(0)  # Ray's processes must not inherit the socket
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    later: list[Callable[[], None]] = []
    import_ray()
    ray_main = entry_points(group="console_scripts")["ray"].load()
    with ray_internals.without_helpers(later, in_ray_start=True):
        try:
            ray_main()
        except SystemExit as exit:
            if exit.code:
                raise
    os.write(parent, _NEXT)
    if os.read(parent, 1):
        for start in reversed(later):  # the log monitor need not wait for the dashboard
            start()


if __name__ == "__main__":
    if sys.path[0] == os.getcwd():  # the folder may have modules with the names of Ray's dependencies
        del sys.path[0]
    _main()
