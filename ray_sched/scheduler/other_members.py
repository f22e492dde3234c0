"""Waits until the other members know a change of the catalog.

So a program can register a function at one member, and another one can call it at any member right away, as
behind a load balancer. A member that does not answer in time catches up later, through Gossip.
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from typing import Final

import zmq

from ray_sched.wire import ports
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.curve import Keys
from ray_sched.wire.message_types import CATCH_UP
from ray_sched.wire.sockets import new_context

WAIT_S: Final = 1.0
"""A dead member delays each change by this time, until it has missed its gossip."""


def await_catch_up(members: Sequence[str], keys: Keys | None) -> None:
    """Return when each of these members has read the store's changes, or after `WAIT_S`."""
    if not members:
        return
    deadline = time.monotonic() + WAIT_S
    with new_context() as context, ExitStack() as opened, suppress(zmq.ZMQError):
        sockets = [opened.enter_context(context.socket(zmq.REQ)) for _ in members]
        for member, socket in zip(members, sockets, strict=True):
            socket.linger = 0
            if keys is not None:
                keys.connect(socket, ports.LIST)
            socket.connect(ports.tcp(member, ports.LIST))
            socket.send_multipart([CATCH_UP, WANTS_REASON])
        for socket in sockets:
            socket.poll(max(0, int(1000 * (deadline - time.monotonic()))))
