"""A management node, another scheduler, and a client that takes direct responses."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from ray_sched.wire import ports

from . import messages as m
from .sockets import Mailbox, Pusher

EPOCH_S = 6.0
"""The Cloudburst management node adds up statistics for at most this time."""


class FakeManagement:
    """Binds 7003 to 7006 on one address. `schedulers` may change at any time.

    Its test fails after a message at which the original would end, whenever its epochs begin.
    """

    def __init__(self, ip: str, schedulers: Sequence[str] = (), layout: ports.Layout = ports.CLASSIC) -> None:
        self.ip = ip
        self.schedulers = list(schedulers)
        self._layout = layout
        self._statuses: dict[tuple[str, int], m.ThreadStatus] = {}
        self._departing: Counter[str] = Counter()
        self._called_at: dict[str, float] = {}
        self._ran_at: dict[str, float] = {}
        self._answers = threading.Event()
        self._answers.set()
        self.mailbox = Mailbox(
            {
                "status": ports.tcp(ip, ports.MGMT_STATUS),
                "schedulers": ports.tcp(ip, ports.MGMT_SCHEDULERS),
                "depart": ports.tcp(ip, ports.MGMT_DEPART),
                "statistics": ports.tcp(ip, ports.MGMT_STATISTICS),
            },
            self._on_message,
            parsers={"status": m.ThreadStatus.FromString, "statistics": m.ExecutorStatistics.FromString},
            replies=frozenset({"schedulers"}),
        )

    @contextmanager
    def hung(self) -> Iterator[None]:
        """From the next request for schedulers until the end of the block, do nothing."""
        self._answers.clear()
        try:
            yield
        finally:
            self._answers.set()

    def tell_to_depart(self, ip: str, tid: int, pusher: Pusher) -> None:
        self._departing[ip] += 1
        pusher.push(ports.tcp(ip, self._layout.depart + tid), b"")

    def wait_for_statistics(self, count: int = 1, **options: Any) -> list[m.ExecutorStatistics]:
        return self.mailbox.wait_for("statistics", count, **options)

    def close(self) -> None:
        self.mailbox.close()

    def _on_message(self, kind: str, message: Any) -> bytes | None:
        now = time.monotonic()
        if kind == "schedulers":
            self._answers.wait(60)
            return m.StringSet(keys=self.schedulers).SerializeToString()
        if kind == "depart":
            assert self._departing[message.decode()] > 0, f"KeyError: {message} was not told to depart"
            self._departing[message.decode()] -= 1
        elif kind == "status":
            assert message.tid < self._layout.threads, "pins would go to the port of something else"
            assert message.utilization <= 0.9 or not message.functions, "TypeError in replicate_function"
            self._statuses[message.ip, message.tid] = message
        else:
            for function in message.functions:
                assert len(function.runtime) in (0, function.call_count), "the mean run time would be wrong"
                if function.call_count:
                    (self._ran_at if function.runtime else self._called_at)[function.name] = now
        listed = {name for status in self._statuses.values() for name in status.functions}
        for name in (self._ran_at.keys() & self._called_at.keys()) - listed:
            age_s = now - min(self._ran_at[name], self._called_at[name])
            assert age_s > EPOCH_S, f"KeyError: {name} has calls and run times, and no status lists it"
        return None


class FakePeer:
    """Another scheduler: it receives updates on port 5008 of its own address, and sends some."""

    def __init__(self, ip: str, pusher: Pusher) -> None:
        self.ip = ip
        self._pusher = pusher
        self.mailbox = Mailbox(
            {"update": ports.tcp(ip, ports.SCHEDULER_UPDATE)},
            parsers={"update": m.SchedulerStatus.FromString},
        )

    def tell(
        self, scheduler_ip: str, dags: Sequence[str], locations: Sequence[tuple[str, str, int]] = ()
    ) -> None:
        """Send an update. `locations` are (function, IP address of the executor, thread id)."""
        places = [m.SchedulerStatus.FunctionLocation(name=f, ip=ip, tid=tid) for f, ip, tid in locations]
        update = m.SchedulerStatus(dags=dags, function_locations=places)
        self._pusher.push(ports.tcp(scheduler_ip, ports.SCHEDULER_UPDATE), update.SerializeToString())

    def wait_for(self, count: int = 1, **options: Any) -> list[m.SchedulerStatus]:
        return self.mailbox.wait_for("update", count, **options)

    def close(self) -> None:
        self.mailbox.close()


class FakeSink:
    """Takes direct responses. `address` is the `response_address` of a call."""

    def __init__(self, ip: str) -> None:
        self.mailbox = Mailbox({"value": f"tcp://{ip}:0"}, parsers={"value": m.Value.FromString})
        self.address = self.mailbox.address["value"]

    def wait_for(self, count: int = 1) -> list[m.Value]:
        return self.mailbox.wait_for("value", count)

    def close(self) -> None:
        self.mailbox.close()
