"""The protocol number, which all native peers must share, and the errors for a peer with another one.

Clients, executors, members and journals use one protocol. There is no negotiation. A typed message has the
number in its type, and a status, a connect reply and a journal name it.
"""

from __future__ import annotations

import re
import sys
from typing import Final, NamedTuple

import ray_sched

PROTOCOL: Final = 3
"""Increase it once in each release that changes a native message, or a record of a journal."""
UNNUMBERED: Final = 1
"""Stands for the protocols of ray_sched 0.7.0 and earlier, whose messages have no number."""
UNNUMBERED_GREETING: Final = b"ray_sched:reason"
"""The connect request of those clients."""
PYTHON: Final = "{}.{}".format(*sys.version_info)
NUMBERED: Final = b"ray_sched/"
"""The start of a type. The protocol number, a colon and the type's name follow."""

_TYPE: Final = re.compile(rb"ray_sched(?:/(\d{1,9}))?:")
_IN_REPLY: Final = re.compile(r" protocol=(\d{1,9})\b")


def type_named(name: str) -> bytes:
    """Return the frame that names the type of a native message."""
    return NUMBERED + f"{PROTOCOL}:{name}".encode()


def other_protocol_in(frame: bytes) -> int | None:
    """Return the protocol number of a type; None if it is this process's, or if the frame is no type."""
    if (found := _TYPE.match(frame)) is None:
        return None
    protocol = int(found[1] or UNNUMBERED)
    return None if protocol == PROTOCOL else protocol


def version_of(protocol: int, named: str) -> str:
    """Return a peer's version of ray_sched, as far as its message has shown it."""
    return named[:30] or ("0.7.0 or earlier" if protocol == UNNUMBERED else "of another version")


def mismatch(own: str, peer: str, protocol: int, version: str = "") -> str:
    """Return the error for a peer with another protocol. `own` and `peer` are nouns, such as "the client"."""
    older = peer if protocol < PROTOCOL else own
    return (
        f"{own} runs ray_sched {ray_sched.__version__} (protocol {PROTOCOL}), but {peer} runs ray_sched "
        f"{version_of(protocol, version)} (protocol {protocol}); upgrade {older}"
    )


class Versions(NamedTuple):
    """The versions of a process. A group names its own at the start of the reply to a connect request."""

    python: str
    """Major and minor: bytecode differs between them."""
    ray_sched: str
    protocol: int = PROTOCOL

    @classmethod
    def here(cls) -> Versions:
        """Return this process's versions.

        Raises PackageNotFoundError if ray_sched is on the path without being installed.
        """
        return cls(PYTHON, ray_sched.__version__)

    @classmethod
    def parse(cls, text: str) -> Versions | None:
        """Parse the versions in a connect reply. Return None for a Cloudburst scheduler, which names none."""
        parts, found = text.split(" "), _IN_REPLY.search(text)
        return cls(parts[0], parts[1], int(found[1]) if found else UNNUMBERED) if len(parts) > 1 else None

    def __str__(self) -> str:
        return f"{self.python} {self.ray_sched} protocol={self.protocol}"
