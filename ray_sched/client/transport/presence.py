"""Sends this program's heartbeats to the scheduler, which cancels the calls of programs that die.

`core/calls/programs.py` has the rule.
"""

from __future__ import annotations

import atexit
import contextlib
import getpass
import os
import socket
import sys
import weakref
from collections.abc import Callable
from typing import Final

from ray_sched.client.transport.connection import Connection, OnReply
from ray_sched.code import notebook
from ray_sched.errors import RaySchedError
from ray_sched.wire.codec import GOODBYE, PROGRAM, WANTS_REASON
from ray_sched.wire.ports import CONNECT
from ray_sched.wire.process_sockets import visit_sockets

GOODBYE_S: Final = 1.0
"""How long the end of a program waits for the scheduler."""
_exit_hooks: Final[dict[tuple[int, object], Callable[[], None]]] = {}
"""The functions that `at_exit` has yet to call, by process id and registration."""


class Presence:
    def __init__(self, connection: Connection, id: str) -> None:
        self._connection = connection
        self._id = id
        self._has_reported = False
        self._note_port()

    def _note_port(self) -> None:
        host, port = self._connection.address_of(CONNECT).removeprefix("tcp://").rsplit(":", 1)
        _scheduler_ports.add((socket.gethostbyname(host), int(port)))

    def report(self, timeout_s: float, on_reply: OnReply) -> None:
        """Send a heartbeat. This also checks whether the scheduler replies."""
        if not self._has_reported:
            self._has_reported = True
            at_exit(self._on_exit)
        self._note_port()  # the connection may have moved
        report = PROGRAM + f"{self._id} {self._connection.reply_to} {_describe()}".encode()
        self._connection.send_request(
            CONNECT, [report, WANTS_REASON], "check the scheduler", timeout_s, on_reply
        )

    def say_goodbye(self) -> None:
        """Tell the scheduler that this program leaves on purpose, so that its calls are not cancelled."""
        if self._has_reported:
            cancel_at_exit(self._on_exit)
            self._has_reported = False
            with contextlib.suppress(RaySchedError):
                parts = [GOODBYE + self._id.encode(), WANTS_REASON]
                self._connection.request(CONNECT, parts, "say goodbye", GOODBYE_S)

    def _on_exit(self) -> None:
        if not notebook.is_kernel():  # the end or restart of a kernel stops its program
            self.say_goodbye()


def at_exit(function: Callable[[], None]) -> None:
    """Call a function when this process ends normally. `atexit` does nothing in processes of
    `multiprocessing`."""
    token = object()
    _exit_hooks[os.getpid(), token] = function

    def call_once() -> None:  # and not in a fork
        _exit_hooks.pop((os.getpid(), token), lambda: None)()

    # The first finalizer registers the exit hook of all finalizers. These remove files, and must run later.
    weakref.finalize(at_exit, int).detach()
    atexit.register(call_once)
    if "multiprocessing.util" in sys.modules:
        from multiprocessing import util

        util.Finalize(None, call_once, exitpriority=0)


def cancel_at_exit(function: Callable[[], None]) -> None:
    """Undo `at_exit`, which would keep a closed client in memory."""
    for key, each in _exit_hooks.copy().items():
        if each == function:
            _exit_hooks.pop(key, None)


def ends_normally() -> bool:
    """At the exit, return whether neither an error nor Ctrl-C has ended the program, and it is no
    notebook."""
    return not notebook.is_kernel() and (hasattr(sys, "ps1") or not hasattr(sys, "last_value"))


def _describe() -> str:
    """Return a name by which its user recognizes the program."""
    program = "notebook" if notebook.is_kernel() else os.path.basename(sys.argv[0]) or "python"
    return f"{program}, process {os.getpid()} of {user_name()}@{socket.gethostname()}"


def user_name() -> str:
    try:
        return getpass.getuser()
    except (OSError, KeyError, ImportError):  # the user id has no name
        return str(os.getuid()) if hasattr(os, "getuid") else "somebody"


_scheduler_ports: set[tuple[str, int]] = set()
"""The addresses to which the connections of this process lead."""


def _close_inherited() -> None:
    """Close the connections that a forked process has from its parent: while one is open, the scheduler does
    not see that the parent has died."""

    def close_if_to_scheduler(inherited: socket.socket) -> None:
        if inherited.getpeername()[:2] in _scheduler_ports:
            inherited.close()

    if _scheduler_ports:
        visit_sockets(close_if_to_scheduler)
    _scheduler_ports.clear()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_close_inherited)
