"""The main function of the fork server: see `forks.py`."""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import traceback
from collections.abc import Sequence
from typing import Final, NoReturn

from ray_sched.executor.pool import program_process
from ray_sched.ray_access.processes import MARK
from ray_sched.wire.local_channels import is_same_user

MAX_FILES: Final = 8


def serve(listener_file: int) -> None:
    """Fork a process for each request, until no executor is connected."""
    if os.environ.get(MARK):  # the supervisor stops the group in order. Subprocesses inherit no handler.
        signal.signal(signal.SIGTERM, lambda number, frame: None)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel then leaves no zombies
    program_process.preload()
    gc.freeze()  # so that a collection in a process does not copy the shared pages
    listener = socket.socket(fileno=listener_file)
    connections: dict[int, socket.socket] = {}
    poller = select.poll()
    poller.register(listener, select.POLLIN)
    while ready := poller.poll(None if connections else 1000):
        for file, _ in ready:
            if file == listener_file:
                connection, _ = listener.accept()
                if is_same_user(connection):
                    connections[connection.fileno()] = connection
                    poller.register(connection, select.POLLIN)
                else:
                    connection.close()
            elif not _serve_request(connections[file], [listener, *connections.values()]):
                poller.unregister(file)
                connections.pop(file).close()
                if not connections and not poller.poll(0):
                    return


def _serve_request(connection: socket.socket, own_sockets: Sequence[socket.socket]) -> bool:
    """Fork a process. Return False if the executor has closed its connection."""
    try:
        request, files, _, _ = socket.recv_fds(connection, 1, MAX_FILES)
    except OSError:
        return False
    with contextlib.suppress(OSError):  # the executor sees that its descriptors were closed
        if files and not os.fork():
            _become_process(files, own_sockets)
    for file in files:
        os.close(file)
    return bool(request)


def _become_process(files: Sequence[int], own_sockets: Sequence[socket.socket]) -> NoReturn:
    try:
        for each in own_sockets:
            each.close()
        for file in files:
            os.set_inheritable(file, False)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        program_process.main(*files)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)
