"""Sends the committed rows of the outbox from a thread, so that a commit need not wait for the group's disk.

The row is the guarantee, so nothing here has to succeed: a sweep sends whatever is left.

- A row after an idle time is sent at once. Rows that follow it closely share one write of the group.
- Sent rows are deleted together, by a later commit. The thread deletes the last ones, and then exits.
- A process waits for its first rows, and for the remaining ones at its exit.
- If the group is silent, commits do not wait for it any more. A lookup of a job still does, because it would
  report an unsent job as unknown. If that send fails, the rows behind it are left to the sweeps.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from django import db

from ray_sched.basics.locks import new_condition
from ray_sched.client.transport.presence import at_exit
from ray_sched.django.jobs import TaskJob
from ray_sched.runtime import nesting

log = logging.getLogger("django.ray_sched_outbox")

ROWS_AT_ONCE: Final = 500
"""The most rows in one query. Some databases take no more than 999 parameters."""
MAX_UNSENT: Final = 10_000
"""For back-pressure, a commit waits while so many rows are not sent. If the group is silent, further rows are
left to the sweeps."""
WAIT_S: Final = 1.0
WAIT_PER_JOB_S: Final = 0.01
"""The group counts as silent if a send takes longer than this."""
LINGER_S: Final = 0.04
"""While commits come faster than sends, rows are collected for this time."""
DELETE_S: Final = 0.25
"""A commit deletes the sent rows if the oldest was sent this long ago."""
LAST_DELETE_S: Final = 1.0
"""After this time, the thread deletes them. That takes a new connection. A sweep would send them again."""


class OutboxSender:
    """The sender of one process. Thread-safe.

    Args:
        send: Sends jobs, and returns the ids of those that are on the group's disk.
        delete: Deletes the rows with these ids.
    """

    def __init__(
        self, send: Callable[[Sequence[TaskJob]], list[str]], delete: Callable[[Sequence[str]], None]
    ) -> None:
        self._send = send
        self._delete = delete
        self._changed = new_condition()
        self._thread: threading.Thread | None = None
        self._unsent: list[TaskJob] = []
        self._added = self._finished = 0
        """How many jobs were added, and for how many the thread has tried a send."""
        self._awaited = 0
        """Somebody waits until `_finished` has this value."""
        self._overdue_at = math.inf
        """When the thread's present send or deletion has taken too long."""
        self._sent: list[str] = []
        self._sent_at = math.inf
        """When the first of the `_sent` rows was sent."""
        self._flushes_at_exit = False

    def add(self, jobs: Sequence[TaskJob]) -> None:
        with self._changed:
            is_full = len(self._unsent) >= MAX_UNSENT and time.monotonic() >= self._overdue_at
            if is_full or not self._start_thread():
                return
            if not self._unsent:
                self._changed.notify_all()
            self._unsent += jobs
            self._added += len(jobs)

    def _start_thread(self) -> bool:
        """Start the thread unless it runs. Return False if that is not possible."""
        if self._thread is None:
            thread = threading.Thread(target=self._run, name="outbox-sender", daemon=True)
            try:
                thread.start()
            except RuntimeError:  # the program is exiting
                return False
            self._thread = thread
        return True

    def after_commit(self, *, waits: bool) -> None:
        """Flush the unsent rows, or delete the sent ones, if that is due. With `waits`, always flush.

        Call this in the thread that has committed, outside of any transaction.
        """
        if waits or not self._flushes_at_exit or len(self._unsent) >= MAX_UNSENT:
            self._flush()
        elif time.monotonic() >= self._sent_at + DELETE_S:
            self._delete_sent()
        if not self._flushes_at_exit and not waits:
            self._flushes_at_exit = True
            at_exit(self._on_exit)  # the first send has made a client, whose own exit hook has to run later

    def wait(self, patience_s: float = 0.0) -> None:
        """Wait until the group has the rows added so far, or has been silent for `patience_s`."""
        with self._changed:
            target = self._added
            if self._finished >= target or threading.current_thread() is self._thread:
                return
            self._awaited = target
            self._changed.notify_all()
            while self._finished < target:
                if (left_s := self._overdue_at + patience_s - time.monotonic()) <= 0:
                    return
                self._changed.wait(min(left_s, WAIT_S))

    def _flush(self) -> None:
        self.wait()
        self._delete_sent()

    def _on_exit(self) -> None:
        self._flushes_at_exit = False
        self._flush()

    def _delete_sent(self) -> None:
        with self._changed:
            ids, self._sent, self._sent_at = self._sent, [], math.inf
        if ids:
            self._delete(ids)

    # --- the thread ---

    def _run(self) -> None:
        nesting.work_for_no_function()
        while (jobs := self._take_work()) is not None:
            sent: list[str] = []
            try:
                if jobs:
                    sent = self._send(jobs)
                else:
                    self._delete_sent()
                    db.connections.close_all()
            except Exception:
                log.exception("tasks stay in the outbox")
            self._on_finished(len(jobs), sent)

    def _take_work(self) -> list[TaskJob] | None:
        """Wait for the next jobs. Return [] if the sent rows are due instead, and None if nothing is left."""
        with self._changed:
            while self._sent and not self._unsent:
                if (left_s := self._sent_at + LAST_DELETE_S - time.monotonic()) <= 0:
                    break
                self._changed.wait(left_s)
            if not self._unsent and not self._sent:
                self._thread = None
                return None
            jobs, self._unsent = self._unsent[:ROWS_AT_ONCE], self._unsent[ROWS_AT_ONCE:]
            self._overdue_at = time.monotonic() + WAIT_S + len(jobs) * WAIT_PER_JOB_S
            return jobs

    def _on_finished(self, count: int, sent: list[str]) -> None:
        with self._changed:
            if count and not sent and time.monotonic() >= self._overdue_at:  # the group is down
                count += len(self._unsent)
                self._unsent = []
            self._overdue_at = math.inf
            self._finished += count
            if sent:
                self._sent += sent
                self._sent_at = min(self._sent_at, time.monotonic())
            self._changed.notify_all()
            if self._unsent and len(self._unsent) < ROWS_AT_ONCE:
                self._changed.wait_for(lambda: self._awaited > self._finished, LINGER_S)
