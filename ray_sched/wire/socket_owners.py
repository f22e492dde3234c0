"""Finds the Unix user at the other end of a TCP connection within this machine. Only Linux can do that.

Linux reports the user 0 for a socket that its process has closed. So only a socket that is still connected,
and that still has an inode, has an owner here.
"""

from __future__ import annotations

import socket
import struct
import sys
from builtins import open  # noqa: UP029 (a test with a local group may mock it)
from typing import Final

Endpoint = tuple[str, int]
"""An IPv4 address and a port."""

_ESTABLISHED: Final = 1
_NETLINK_SOCK_DIAG: Final = 4
_SOCK_DIAG_BY_FAMILY: Final = 20
_NLM_F_REQUEST: Final = 1
_ALL_BITS: Final = 0xFFFF_FFFF
_REQUEST: Final = struct.Struct("=IHH8x BB2xI 2s2s16s16s4xII")
"""`nlmsghdr`, and `inet_diag_req_v2` with the socket's addresses: see sock_diag(7)."""
_REPLY: Final = struct.Struct("=4xH10x xB62xII")
"""The type from `nlmsghdr`; the state, the user and the inode from `inet_diag_msg`."""
_V4_IN_V6: Final = bytes(10) + b"\xff\xff"


def owner_of(own: Endpoint, peer: Endpoint) -> int | None:
    """Return the user id of the socket at `own` that is connected to `peer`; None if there is none.

    Raises OSError if that cannot be found out now.
    """
    state, user, inode = _from_netlink(own, peer) or _from_proc(own, peer) or (0, 0, 0)
    return user if state == _ESTABLISHED and inode else None


def knows_owners(ip: str) -> bool:
    """Return whether `owner_of` works on this system. Some sandboxes hide their sockets."""
    try:
        with socket.create_server((ip, 0)) as server, socket.create_connection(server.getsockname()) as probe:
            return owner_of(probe.getsockname(), probe.getpeername()) is not None
    except OSError:
        return False


def _from_netlink(own: Endpoint, peer: Endpoint) -> tuple[int, int, int] | None:
    """Return a socket's state, user and inode. Linux may return a listening socket in place of none."""
    request = _REQUEST.pack(
        _REQUEST.size, _SOCK_DIAG_BY_FAMILY, _NLM_F_REQUEST,
        socket.AF_INET, socket.IPPROTO_TCP, _ALL_BITS,
        own[1].to_bytes(2, "big"), peer[1].to_bytes(2, "big"),
        socket.inet_aton(own[0]), socket.inet_aton(peer[0]), _ALL_BITS, _ALL_BITS,
    )  # fmt: skip
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
            kernel.send(request)
            kind, state, user, inode = _REPLY.unpack_from(kernel.recv(4096))
    except (OSError, struct.error):
        return None
    return (state, user, inode) if kind == _SOCK_DIAG_BY_FAMILY else None


def _from_proc(own: Endpoint, peer: Endpoint) -> tuple[int, int, int] | None:
    """As `_from_netlink`, for kernels and sandboxes without sock_diag. This reads the list of all sockets."""
    for table, prefix in (("/proc/net/tcp", b""), ("/proc/net/tcp6", _V4_IN_V6)):
        wanted = [_as_in_proc(prefix, own), _as_in_proc(prefix, peer)]
        try:
            with open(table) as lines:
                for fields in map(str.split, lines):
                    if fields[1:3] == wanted:
                        return int(fields[3], 16), int(fields[7]), int(fields[9])
        except FileNotFoundError:
            continue
    return None


def _as_in_proc(prefix: bytes, endpoint: Endpoint) -> str:
    packed = prefix + socket.inet_aton(endpoint[0])
    words = (int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4))
    return "".join(f"{word:08X}" for word in words) + f":{endpoint[1]:04X}"
