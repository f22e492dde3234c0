"""What happened to recent calls on an executor, for `ray-sched why`."""

from __future__ import annotations

import time

from ray_sched.core.calls.destination import Destination
from ray_sched.core.runs.events import Event, ScheduleArrived, TriggerArrived
from ray_sched.core.runs.requests import RunRequest, names_of
from ray_sched.core.stats.history import Ring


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
