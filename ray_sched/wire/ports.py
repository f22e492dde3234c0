"""The ports of the wire protocol.

A scheduler's ports are fixed, so several groups on one machine need an IP address each. An executor thread
binds `base + tid` for each kind of message. The bases depend on the layout: `classic` has capacity for 10
threads on one address, `wide` for 150. Further threads, which only ray_sched has, listen at `OWN_PORTS`. So
the number of a thread always says where it listens.

Where other programs have these ports, the whole group moves to `HIGH`. Then the text `HOST:PORT` names its
host, with the port that takes the place of `CONNECT`. Clients find out which ports a host has
(`client/transport/port_probe.py`).
"""

from __future__ import annotations

import functools
import ipaddress
from dataclasses import dataclass
from typing import Final, NamedTuple

from ray_sched.errors import BadMessageError

# Requests of clients; each gets one reply.
CONNECT: Final = 5000
FUNCTION_CREATE: Final = 5001
FUNCTION_CALL: Final = 5002
LIST: Final = 5003
DAG_CREATE: Final = 5004
DAG_CALL: Final = 5005
DAG_DELETE: Final = 5006
RELAY: Final = 5009
"""For clients that accept no connections: everything goes through this port (`wire/relay_protocol.py`)."""

# Messages without a reply.
CALL_QUEUE: Final = 4999
STATUS: Final = 5007
SCHEDULER_UPDATE: Final = 5008
PIN_ACCEPT: Final = 5010
CONTINUATION: Final = 5011

# Who may connect to a port if the group requires access keys (see `curve.py`). Each includes the group's own
# actors.
CLIENTS: Final = "clients"
FROM_EXECUTORS: Final = "from-executors"
FROM_GROUP: Final = "from-group"
FROM_ALL: Final = "from-all"


class Port(NamedTuple):
    """A port of the scheduler, or of an executor in the layout `classic`."""

    number: int
    purpose: str
    has_replies: bool
    """Whether each request gets one reply (REQ and ROUTER), or messages are only pushed (PUSH and PULL)."""
    admits: str = CLIENTS
    is_small: bool = False
    """Whether `max_control_bytes` limits its messages, and not `scheduler.max_message_bytes`."""


SCHEDULER: Final = (
    Port(CONNECT, "connect", True, is_small=True),
    Port(FUNCTION_CREATE, "function create", True),
    Port(FUNCTION_CALL, "function call", True),
    Port(LIST, "list", True, is_small=True),
    Port(DAG_CREATE, "DAG create", True),
    Port(DAG_CALL, "DAG call", True),
    Port(DAG_DELETE, "DAG delete", True, is_small=True),
    Port(CALL_QUEUE, "call queue", False),
    Port(STATUS, "status", False, FROM_EXECUTORS),
    Port(SCHEDULER_UPDATE, "scheduler update", False, FROM_GROUP, is_small=True),
    Port(PIN_ACCEPT, "pin accept", False, FROM_EXECUTORS, is_small=True),
    Port(CONTINUATION, "continuation", False, FROM_EXECUTORS),
)
REQUEST_PORTS: Final = tuple(port.number for port in SCHEDULER if port.has_replies)
PUSH_PORTS: Final = tuple(port.number for port in SCHEDULER if not port.has_replies)

# The management node.
MGMT_PORTS: Final = range(7000, 7007)
MGMT_STATUS: Final = 7003
MGMT_SCHEDULERS: Final = 7004
MGMT_DEPART: Final = 7005
MGMT_STATISTICS: Final = 7006

# The key-value store: routing tier, storage servers, and their clients.
KVS_ROUTING: Final = 6450
KVS_ROUTING_THREADS: Final = 4
KVS_STORAGE: Final = 6200
KVS_FILES: Final = 6201
CACHE_UPDATE: Final = 7150
KVS_CLIENT_RESPONSE: Final = 6460
KVS_CLIENT_ADDRESS: Final = 6760
KVS_CLIENT_OFFSETS: Final = KVS_CLIENT_ADDRESS - KVS_CLIENT_RESPONSE
"""How many clients fit on one address: with more, the two ranges would overlap."""


OWN_PORTS: Final = range(20_000, 30_000, 8)
"""The first port of each thread for which a layout has no capacity.

These ports are below those that Linux gives to clients, and above those of Ray's workers.
"""
FIRST_PLACED: Final = 1000
"""The first thread number of the executors that Ray places.

Each such number is unique in the Ray cluster. So an executor's name needs no address, which is not known
before it runs.
"""
MAX_THREADS: Final = 1_000_000


@dataclass(frozen=True)
class Layout:
    """The base port of each kind of message."""

    name: str
    pin: int
    unpin: int
    call: int
    schedule: int
    trigger: int
    depart: int
    user_message: int
    threads: int
    """How many threads the layout has ports for on one address."""
    connect: int = CONNECT
    """The port of the scheduler for `CONNECT`. Its other ports, and those of the store, move with it."""

    @property
    def bases(self) -> tuple[int, ...]:
        return (
            self.pin, self.unpin, self.call, self.schedule, self.trigger, self.depart, self.user_message,
        )  # fmt: skip

    def port(self, base: int, tid: int) -> int:
        """Return the port of an executor thread for the kind of message that has this base."""
        if tid < self.threads:
            return base + tid
        return OWN_PORTS[tid % len(OWN_PORTS)] + self.bases.index(base)

    def address(self, host: str) -> str:
        """Return a group's host as `tcp` takes it: with the connect port, unless that is the classic one."""
        return host if self.connect == CONNECT else f"{host}:{self.connect}"


CLASSIC: Final = Layout("classic", 4000, 4010, 4020, 4030, 4040, 4050, 5500, threads=10)
WIDE: Final = Layout("wide", 4000, 4150, 4300, 4450, 4600, 4750, 5500, threads=150)
HIGH: Final = Layout(
    "high", 30_000, 30_150, 30_300, 30_450, 30_600, 30_750, 31_500, threads=150, connect=31_000
)
"""The layout `WIDE` with all ports 26,000 higher. Cloudburst programs do not know these ports."""
EXECUTOR: Final = (
    Port(CLASSIC.pin, "pin", False, FROM_GROUP, is_small=True),
    Port(CLASSIC.unpin, "unpin", False, FROM_GROUP, is_small=True),
    Port(CLASSIC.call, "call", False, FROM_GROUP),
    Port(CLASSIC.schedule, "schedule", False, FROM_GROUP),
    Port(CLASSIC.trigger, "trigger", False, FROM_EXECUTORS),
    Port(CLASSIC.depart, "depart", False, FROM_GROUP, is_small=True),
    Port(CLASSIC.user_message, "user_message", False, FROM_EXECUTORS),
)
"""The ports of an executor. Each purpose names a field of `Layout`.

These ports take messages of up to twice `max_message_bytes`.
"""

LAYOUTS: Final = {layout.name: layout for layout in (CLASSIC, WIDE, HIGH)}


def blob_port(tid: int) -> int:
    """Return the port at which an executor serves large results: the last of its `OWN_PORTS`."""
    return OWN_PORTS[tid % len(OWN_PORTS)] + OWN_PORTS.step - 1


def check_executor_address(ip: str, tid: int) -> None:
    """Raise BadMessageError unless `ip` is an IPv4 address and `tid` the number of a thread."""
    try:
        ipaddress.IPv4Address(ip)
    except ValueError:
        raise BadMessageError(f"{ip[:100]!r} is not an IPv4 address") from None
    if not 0 <= tid < MAX_THREADS:
        raise BadMessageError(f"thread {tid} of {ip}: the highest thread id is {MAX_THREADS - 1}")


def endpoint(host: str, port: int) -> tuple[str, int]:
    """Return the IP address and the real port for a classic port. `host` may be `HOST:PORT`."""
    ip, _, connect = host.partition(":")
    return ip, port + int(connect) - CONNECT if connect else port


@functools.lru_cache(1 << 12)
def tcp(host: str, port: int) -> str:
    """Return the ZeroMQ address of an `endpoint`: `tcp://127.0.0.1:5000`."""
    return "tcp://{}:{}".format(*endpoint(host, port))
