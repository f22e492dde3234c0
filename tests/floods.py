"""More messages than a port can handle."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import zmq

from ray_sched.wire import ports
from tests.waiting import WAIT_S

MAX_UNANSWERED: Final = 4000
FIRST: Final = 2000
"""How many messages are sent before the block begins."""
WAIT_MS: Final = int(WAIT_S * 1000)


@contextmanager
def flood(host: str, port: int, body: bytes) -> Iterator[None]:
    """Send a message to a port as fast as it takes it, without waiting for replies, during the block.

    Each request must get a reply. The block ends with the last one.
    """
    begun, stop = threading.Event(), threading.Event()
    unanswered = 0

    def send() -> None:
        nonlocal unanswered
        sent = 0
        has_replies = port in ports.REQUEST_PORTS
        with zmq.Context() as context, context.socket(zmq.DEALER if has_replies else zmq.PUSH) as socket:
            socket.linger = socket.rcvhwm = 0
            socket.connect(ports.tcp(host, port))
            while not stop.is_set():
                try:
                    for _ in range(min(100, MAX_UNANSWERED - unanswered) if has_replies else 100):
                        socket.send_multipart([b"", body] if has_replies else [body], zmq.DONTWAIT)
                        unanswered += has_replies
                        sent += 1
                except zmq.Again:
                    socket.poll(10, zmq.POLLOUT)
                while has_replies and socket.poll(10 if unanswered == MAX_UNANSWERED else 0):
                    socket.recv_multipart()
                    unanswered -= 1
                if sent >= FIRST:
                    begun.set()
            while unanswered and socket.poll(WAIT_MS):
                socket.recv_multipart()
                unanswered -= 1

    thread = threading.Thread(target=send)
    thread.start()
    try:
        assert begun.wait(WAIT_MS / 1000)
        yield
    finally:
        stop.set()
        thread.join()
    assert unanswered == 0
