"""An executor thread that runs nothing: it answers pins as a test wants, and keeps what it receives."""

from __future__ import annotations

import enum
import threading
from collections.abc import Callable, Sequence
from typing import Any

from ray_sched.wire import ports

from . import messages as m
from .sockets import Mailbox, Pusher


class Verdict(enum.Enum):
    """What to do with a pin."""

    ACCEPT = "accept"
    REJECT = "reject"
    IGNORE = "ignore"
    """Never answer."""
    HOLD = "hold"
    """Answer when the test calls `answer_held`."""


def _read_as_cloudburst(message: object) -> None:
    """Fail if a message means something else without the fields from 100 on."""
    if isinstance(message, m.FunctionCall):
        assert message.name, "the call names no function"
        assert message.response_key, "the result has no key"
        arguments = message.arguments
    elif isinstance(message, m.DagSchedule):
        assert {each.name for each in message.dag.functions} == set(message.locations)
        arguments = message.arguments.get(message.target_function, m.Arguments())
    elif isinstance(message, m.DagTrigger):
        arguments = message.arguments
    else:
        return
    assert not arguments.keywords, "keyword arguments would be taken by position"
    for value in arguments.values:
        assert not value.shared, "an argument in shared memory would be read as b''"
        assert not value.input and b"placeholders" not in value.body, "a future would be read as bytes"
        assert value.type in (m.DEFAULT, m.NUMPY, m.STRING), "an argument would be read as None"


class FakeExecutor:
    """Binds the seven ports of an executor thread.

    It reports its status after each pin, unpin and one-shot call, as a Cloudburst executor does. It does not
    report every 5 s: tests call `report`. Unless it has `name_in_answers`, it is a Cloudburst one: then
    its test fails after a message at which a Cloudburst executor would end, or which it would misread.

    Args:
        pusher: Sends the statuses. Those of executors that share one arrive in order.
        verdict: A verdict, or a function that returns one for a pin.
        name_in_answers: Returns the `response_id` of the answer to a pin. Cloudburst executors leave it
        empty.
        reports_calls: Whether to report after a one-shot call.
        reports_unpins: Whether to report after an unpin. Cloudburst executors first restart for seconds.
        also_reports_to: Further schedulers.
    """

    def __init__(
        self,
        ip: str,
        tid: int,
        scheduler_ip: str,
        pusher: Pusher,
        *,
        layout: ports.Layout = ports.CLASSIC,
        gpu: bool = False,
        verdict: Verdict | Callable[[m.PinFunction], Verdict] = Verdict.ACCEPT,
        name_in_answers: Callable[[FakeExecutor, m.PinFunction], str] | None = None,
        reports_calls: bool = True,
        reports_unpins: bool = True,
        also_reports_to: Sequence[str] = (),
    ) -> None:
        self.ip = ip
        self.tid = tid
        self.verdict = verdict
        self.functions: list[str] = []
        self._scheduler_ips = (scheduler_ip, *also_reports_to)
        self._pusher = pusher
        self._type = m.GPU if gpu else m.CPU
        self._name_in_answers = name_in_answers
        self._reports = {"call": reports_calls, "unpin": reports_unpins}
        self._held: list[m.PinFunction] = []
        self._left = False
        self._lock = threading.RLock()
        self._layout = layout
        self.mailbox = self._bound()

    def _bound(self) -> Mailbox:
        kinds = ("pin", "unpin", "call", "schedule", "trigger", "depart", "user_message")
        return Mailbox(
            {kind: ports.tcp(self.ip, getattr(self._layout, kind) + self.tid) for kind in kinds},
            self._on_message,
            parsers={
                "pin": m.PinFunction.FromString,
                "unpin": lambda raw: m.PinFunction(name=raw.decode()),
                "call": m.FunctionCall.FromString,
                "schedule": m.DagSchedule.FromString,
                "trigger": m.DagTrigger.FromString,
            },
        )

    def __enter__(self) -> FakeExecutor:
        return self

    def __exit__(self, *raised: object) -> None:
        self.close()

    @property
    def location(self) -> str:
        return f"{self.ip}:{self.tid}"

    def report(
        self, *, utilization: float = 0.0, functions: list[str] | None = None, running: bool = True
    ) -> None:
        """Send a status. `functions` replaces what the executor holds.

        After `running=False` it sends statuses only when a test calls this: one in answer to a late pin or
        unpin would bring it back.
        """
        with self._lock:
            if functions is not None:
                self.functions = list(functions)
            self._left = not running
            self._send_status(utilization)

    def restart(self, pusher: Pusher) -> None:
        """Go on as the next process does: with new ports, no functions, no messages, and a new connection."""
        self.close()
        self.functions, self._pusher = [], pusher
        self.mailbox = self._bound()
        self.report()

    def report_over(self, pusher: Pusher) -> None:
        """Send a status on another connection."""
        self._pusher = pusher
        self.report()

    def answer_held(self, function: str = "", *, accept: bool = True) -> int:
        """Answer the pins that were held back, of one function or of all. Returns how many."""
        with self._lock:
            held = [pin for pin in self._held if function in ("", pin.name)]
            self._held = [pin for pin in self._held if pin not in held]
            for pin in held:
                self._answer(pin, accept)
            return len(held)

    def wait_for(self, kind: str, count: int = 1, **options: Any) -> list[Any]:
        return self.mailbox.wait_for(kind, count, **options)

    def received(self, kind: str) -> list[Any]:
        return self.mailbox.all(kind)

    def close(self) -> None:
        self.mailbox.close()

    def _send_status(self, utilization: float = 0.0) -> None:
        status = m.ThreadStatus(
            ip=self.ip,
            tid=self.tid,
            functions=self.functions,
            utilization=utilization,
            running=not self._left,
            type=self._type,
        )
        for ip in self._scheduler_ips:
            self._pusher.push(ports.tcp(ip, ports.STATUS), status.SerializeToString())

    def _on_message(self, kind: str, message: Any) -> None:
        if self._name_in_answers is None:
            _read_as_cloudburst(message)
        with self._lock:
            if kind == "pin":
                verdict = self.verdict if isinstance(self.verdict, Verdict) else self.verdict(message)
                if verdict is Verdict.HOLD:
                    self._held.append(message)
                elif verdict is not Verdict.IGNORE:
                    self._answer(message, verdict is Verdict.ACCEPT)
                return
            if kind == "unpin" and message.name in self.functions:
                self.functions.remove(message.name)
            if not self._left and self._reports.get(kind):
                self._send_status()

    def _answer(self, pin: m.PinFunction, accept: bool) -> None:
        # Hold the function first: a test may look as soon as the scheduler has the answer.
        if accept and pin.name not in self.functions:
            self.functions.append(pin.name)
        answer = m.GenericResponse(success=accept)
        if self._name_in_answers is not None:
            answer.response_id = self._name_in_answers(self, pin)
        elif accept and pin.batching:
            assert self.functions == [pin.name], (
                "a Cloudburst executor ends at a batching function beside others"
            )
        self._pusher.push(ports.tcp(pin.response_address, ports.PIN_ACCEPT), answer.SerializeToString())
        if not self._left:
            self._send_status()
