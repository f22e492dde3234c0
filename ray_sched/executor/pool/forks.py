"""Starts the processes of executors through a fork server, which has imported the executor's modules.

The server has imported neither Ray nor a package of the user, and has no threads. All executors of a kind on
a node share one, because it takes as much memory as half an idle executor. `multiprocessing.forkserver`
cannot be shared. The server exits when the last of its executors has.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Sequence
from typing import Final

from ray_sched.ray_access.processes import MARK
from ray_sched.wire.local_channels import is_same_user

ATTEMPTS: Final = 5
"""A connection fails if the server exits at that moment."""
# The first fork makes the server an orphan. Ray kills the children of an actor that exits.
_COMMAND: Final = """
import os, sys
if os.fork():
    os._exit(0)
sys.path[:] = sys.argv[2:]
from ray_sched.executor.pool.fork_server import serve
serve(int(sys.argv[1]))
"""


class ForkServer:
    """The connection to the server for executors with the same `identity`. Thread-safe."""

    def __init__(self, *identity: str) -> None:
        named = repr((identity, sys.executable, sys.path, os.environ.get(MARK)))
        self._name = f"\0ray_sched-{os.geteuid()}-forks-{hashlib.sha256(named.encode()).hexdigest()[:32]}"
        self._socket: socket.socket | None = None
        self._lock = threading.Lock()

    def start(self) -> None:
        """Start the server unless it runs. This does not wait for its imports."""
        with self._lock, contextlib.suppress(OSError):  # `fork` tries again
            self._socket = self._socket or self._connect()

    def fork(self, files: Sequence[int]) -> None:
        """Start a process that gets these descriptors: see `program_process.main`. Raises OSError."""
        with self._lock:
            for attempts_left in reversed(range(ATTEMPTS)):
                try:
                    self._socket = self._socket or self._connect()
                    socket.send_fds(self._socket, [b"f"], files, socket.MSG_NOSIGNAL)
                    return
                except OSError:
                    self._disconnect()
                    if not attempts_left:
                        raise

    def close(self) -> None:
        with self._lock:
            self._disconnect()

    def _disconnect(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None

    def _connect(self) -> socket.socket:
        self._start_if_missing()
        with contextlib.ExitStack() as on_failure:
            connection = on_failure.enter_context(socket.socket(socket.AF_UNIX))
            connection.connect(self._name)
            if not is_same_user(connection):
                raise PermissionError("another user has the address of the fork server")
            on_failure.pop_all()
        return connection

    def _start_if_missing(self) -> None:
        """Start the server if its name is free. Only one executor can bind the name."""
        with socket.socket(socket.AF_UNIX) as listener:
            try:
                listener.bind(self._name)
            except OSError as error:
                if error.errno == errno.EADDRINUSE:
                    return
                raise
            listener.listen(socket.SOMAXCONN)
            subprocess.run(
                [sys.executable, "-c", _COMMAND, str(listener.fileno()), *sys.path],
                stdin=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
                start_new_session=True,
                check=False,
            )
