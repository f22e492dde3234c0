"""What happened to recent calls on an executor, for `ray-sched why`."""

from __future__ import annotations

import time

from ray_sched.core.calls.destination import Destination
from ray_sched.core.runs.events import AnswerPin, Event, Fail, ScheduleArrived, TriggerArrived
from ray_sched.core.runs.requests import RunRequest, names_of
from ray_sched.core.stats.history import Ring, serving


class History(Ring):
    """Entries have the names of calls, result keys, functions and DAGs. Thread-safe."""

    def arrived(self, event: Event) -> None:
        now = time.monotonic()
        match event:
            case TriggerArrived(trigger):
                target = trigger.target_function
                self.note(now, (trigger.id, target), "{} is triggered by {}", target, trigger.source)
            case ScheduleArrived(schedule):
                names = names_of(schedule)
                sources = ", ".join(schedule.triggers)
                self.note(now, names, "{} is scheduled, and waits for {}", schedule.target_function, sources)

    def request(self, request: RunRequest, what: str, *facts: object) -> None:
        """Add an entry about a request. `what` is a format for the function's name and for `facts`."""
        self.note(time.monotonic(), request.names, what, request.function, *facts)

    def result(self, to: Destination, what: str, *facts: object) -> None:
        """Add an entry about a call's result."""
        self.note(time.monotonic(), (to.call_id, to.key), what, *facts)

    def expired(self, fail: Fail) -> None:
        self.note(time.monotonic(), names_of(fail.schedule), "expired: {}", fail.reason)

    def pin(self, answer: AnswerPin) -> None:
        name = answer.pin.name
        with serving(answer.pin.request):
            self.note(
                time.monotonic(), (name,), "pin of {} {}", name, "accepted" if answer.success else "refused"
            )
