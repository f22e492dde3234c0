"""A mailbox wakes its loop and loses nothing."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from ray_sched.ingress.mailbox import Mailbox
from tests.waiting import WAIT_S, is_readable


def readable(mailbox: Mailbox[int], timeout_s: float = WAIT_S) -> bool:
    return is_readable(mailbox.waker, timeout_s)


def test_items_are_taken_once_and_in_order() -> None:
    mailbox: Mailbox[int] = Mailbox()
    for number in range(3):
        mailbox.put(number)
    assert readable(mailbox)
    assert mailbox.take() == [0, 1, 2]
    assert mailbox.take() == []
    assert not readable(mailbox, 0.0)
    mailbox.close()


def test_no_item_is_lost_if_many_threads_put() -> None:
    mailbox: Mailbox[int] = Mailbox()
    taken: list[int] = []
    with ThreadPoolExecutor(8) as threads:
        for first in range(0, 4000, 500):
            threads.submit(lambda first=first: [mailbox.put(first + n) for n in range(500)])  # type: ignore[misc]
        while len(taken) < 4000:
            assert readable(mailbox)
            taken += mailbox.take()
    assert sorted(taken) == list(range(4000))
    mailbox.close()


def test_put_after_close_writes_to_no_reused_descriptor() -> None:
    mailbox: Mailbox[int] = Mailbox()
    mailbox.close()
    reused = os.eventfd(0, os.EFD_NONBLOCK)  # gets the lowest free number, which was the mailbox's
    try:
        mailbox.put(1)
        mailbox.close()
        with pytest.raises(BlockingIOError):
            os.eventfd_read(reused)
    finally:
        os.close(reused)
