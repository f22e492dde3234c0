"""Which clients hear that their requests take longer."""

from __future__ import annotations

from typing import Any

import pytest

from ray_sched.errors import BadMessageError
from ray_sched.ingress.held_requests import HeldRequests
from ray_sched.wire.codec import ACCEPTED, WORKING


def peer(client: bytes, number: int) -> Any:
    return "socket", [client, number.to_bytes(8, "little"), b""], True


def handle(body: bytes, peer: object, now: float) -> bytes | None:
    if body == b"bad":
        raise BadMessageError("no")
    return body or None


def test_a_client_hears_of_its_requests_until_the_last_one_has_its_reply() -> None:
    held = HeldRequests()
    for number in (1, 2, 3):
        held.following(handle)(b"", peer(b"a", number), 0.0)
    assert held.waiting_clients(0.01) == []
    held.on_reply(peer(b"a", 2), b"reply")
    assert held.waiting_clients(1.0) == [("socket", [b"a", WORKING, b""], False)]
    numbers = b"".join(peer(b"a", number)[1][1] for number in (1, 3))
    held.on_reply(("socket", [b"a", ACCEPTED, b""], False), numbers)
    assert held.waiting_clients(1.0) == []


def test_nobody_hears_of_a_request_that_has_its_reply_or_no_number() -> None:
    held = HeldRequests()
    following = held.following(handle)
    assert following(b"reply", peer(b"a", 1), 0.0) == b"reply"
    with pytest.raises(BadMessageError):
        following(b"bad", peer(b"a", 2), 0.0)
    following(b"", ("socket", [b"original", b""], True), 0.0)
    assert held.waiting_clients(1.0) == []
