"""The messages between an executor's actor and one of its processes, which share a socket pair.

Calls of native schedulers come this way only while the process has no local channel to their Ingress.
"""

from __future__ import annotations

import pickle
import select
import socket
import threading
from collections.abc import Iterator, Mapping, Sequence
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from ray_sched.config import Config
from ray_sched.core.runs.run_log import FinishedRun
from ray_sched.wire.local_channels import LocalChannel

UNLIMITED: Final = 2**62


class ToProcess(Enum):
    NATIVE = auto()
    """A message from an Ingress: its body and its type."""
    CLOUDBURST = auto()
    """A message of Cloudburst's protocol: the name of its port, and its body."""
    USER_MESSAGE = auto()
    QUESTION = auto()
    """A number, the name of a method of `program_process.Answers`, and its arguments."""
    UNPIN = auto()
    WANT = auto()
    """The arguments of `ExecutorServer.want`."""
    DEPART = auto()
    STOP = auto()


class ToActor(Enum):
    STARTED = auto()
    """The process's id, and whether its predecessor has left calls unfinished. It has its journal now."""
    TAKEN = auto()
    """The process has journalled the oldest `CLOUDBURST` message."""
    MISPLACED = auto()
    """A function of another process, the key of that process, and the `CLOUDBURST` messages of a call."""
    ANSWER = auto()
    """The number of a `QUESTION`, and its answer."""
    REPORT = auto()
    """The name of a method of the actor's `Reports`, and its arguments."""
    RELEASE = auto()
    """The process's `ReleaseLoad`."""
    REMAINS = auto()
    """The process's `Remains`, before it exits."""


class ProcessSpec(NamedTuple):
    """The first message to a process."""

    config: Config
    ip: str
    tid: int
    kind: str
    key: str
    sessions: Sequence[tuple[int, bool]]
    """For each scheduler: the id of the executor's session, and whether it is known to be native."""
    origin: str
    """The actor's server of large results."""
    follows_crash: bool
    """Whether an earlier process with this key has died."""
    environment: Mapping[str, str]
    folder: str
    path: Sequence[str]
    role: str
    """The executor's name in log lines."""


class Remains(NamedTuple):
    """What the actor keeps of a process, for `logs`, `why`, `status` and the page."""

    runs: Sequence[FinishedRun]
    prints: Mapping[str, str]
    history: Sequence[tuple[Any, ...]]
    counts: Mapping[str, int]
    is_orderly: bool
    """False if the process exits to stop a function. Then it needs a successor."""


class ControlChannel:
    """One end of the socket pair. Any thread may send, without waiting. One thread receives."""

    def __init__(self, end: socket.socket) -> None:
        self._channel = LocalChannel(end, UNLIMITED, UNLIMITED)
        self._sending = threading.RLock()  # a destructor may print while this thread sends

    def send(self, *message: object) -> bool:
        """Send a message. Return False if the other end is closed."""
        pickled = pickle.dumps(message)
        with self._sending:
            return self._channel.send([pickled])

    def messages(self) -> Iterator[tuple[Any, ...]]:
        """Yield the messages until the other end is closed."""
        channel, poller = self._channel, select.poll()
        poller.register(channel, select.POLLIN)
        while channel.received or (poller.poll() and channel.read()):
            if channel.received:
                yield pickle.loads(channel.received.popleft()[0])

    def flush(self, until: float) -> None:
        """Wait until all messages are in the socket, until this monotonic time at the latest."""
        self._channel.wait_until_sent(until)

    def close(self) -> None:
        with self._sending:
            self._channel.close()
