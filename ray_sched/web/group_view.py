"""The state of the group's actors, for the web page."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from ray_sched.cluster import names
from ray_sched.cluster.call_trace import ActorTrace
from ray_sched.cluster.group import Group
from ray_sched.cluster.remote_group import RemoteGroup
from ray_sched.core.runs.run_log import FinishedRun
from ray_sched.errors import NotRunningError, RaySchedError
from ray_sched.ingress.call_reports import CallReport
from ray_sched.observe.metrics import Sample
from ray_sched.runtime.current_call import Progress

_ATTACH_S: Final = 5.0
"""Time after which the group's actors are looked up again: executors come and go."""
_WITH_METRICS: Final = (names.INGRESS, names.SCHEDULER, names.POLICY, names.GOSSIP)


class GroupView:
    """Asks the group's actors. Each method waits at most 3 s, and leaves out actors that do not answer."""

    def __init__(self, name: str, primary: Callable[[], RemoteGroup] | None = None) -> None:
        """In a joined group, `primary` returns the member that has the jobs and apps."""
        self.name = name
        self._primary = primary
        self._lock = threading.Lock()
        self._group: Group | None = None
        self._attached_at = 0.0

    def status(self) -> dict[str, dict[str, Any]]:
        """Return each actor's status by role."""
        return self._ask("status", {role: () for role in self._attached().handles if role != names.WEB})

    def status_of_primary(self) -> dict[str, dict[str, Any]]:
        """Return the primary's `status`; {} unless this is a joined group and the primary answers."""
        if self._primary is not None:
            with suppress(RaySchedError):
                return self._primary().status()
        return {}

    def takes_calls(self) -> bool:
        """Return whether the Ingress answers, and accepts calls."""
        try:
            return bool(self._ask_ingress("takes_calls"))
        except NotRunningError:
            return False

    def not_ready(self, roles: Sequence[str]) -> list[str]:
        """Return which of these actors do not answer, or still read their state. Raises NotRunningError."""
        answers = self._ask("ready", dict.fromkeys(roles, ()))
        return [role for role in roles if role not in answers]

    def unserved_kinds(self) -> dict[str, float]:
        """Return what `IngressActor.unserved_kinds` does. Raises NotRunningError."""
        ask = self._ask_ingress if self._primary is None else self._primary().report
        found: dict[str, float] = ask("unserved_kinds")
        return found

    def recent_calls(self, most: int) -> list[CallReport]:
        """Return the Ingress's latest calls. Raises NotRunningError if the Ingress does not answer."""
        found: list[CallReport] = self._ask_ingress("recent_calls", most)
        return found

    def ended_calls(self, after: int) -> tuple[int, list[CallReport]]:
        """Return the calls that have ended: see `IngressActor.ended_calls`. Raises NotRunningError."""
        found: tuple[int, list[CallReport]] = self._ask_ingress("ended_calls", after)
        return found

    def one_call(self, name: str) -> CallReport | None:
        """Return the report of one call: see `IngressActor.one_call`. Raises NotRunningError."""
        found: CallReport | None = self._ask_ingress("one_call", name)
        if found is not None or self._primary is None:
            return found
        if (fields := self._primary().report("one_call", name)) is None:
            return None
        report, progress = CallReport(*fields), fields[CallReport._fields.index("progress")]
        return report._replace(progress=progress and Progress(**progress))

    def timeline(self, first: int) -> dict[str, Any]:
        """Return a page of the timeline: see `Group.timeline`. Raises NotRunningError."""
        return self._attached().timeline(first)

    def runs_after(self, numbers: Mapping[str, int], most: int) -> dict[str, list[FinishedRun]]:
        """Return each executor's latest runs, by role: those after its serial number in `numbers`."""
        return self._ask("runs_after", {role: (number, most) for role, number in numbers.items()})

    def why(self, name: str) -> dict[str, ActorTrace]:
        """Return what the actors remember of a call, by role."""
        traces = _traces_in(self._attached().why(name))
        if self._primary is None or any(trace.events or trace.current for trace in traces.values()):
            return traces
        return _traces_in(self._primary().why(name))

    def prints(self, call_id: str) -> list[str]:
        """Return what the executors remember of a call's prints."""
        lines = self._attached().prints(call_id)
        if not lines and self._primary is not None:
            with suppress(RaySchedError):  # the page of a plain call does not need the primary
                return self._primary().prints(call_id)
        return lines

    def samples(self) -> dict[str, list[Sample]]:
        """Return the metrics of the actors, by role."""
        return self._ask("samples", dict.fromkeys(_WITH_METRICS, ()))

    def _ask_ingress(self, method: str, *args: Any) -> Any:
        answers = self._ask(method, {names.INGRESS: args})
        if not answers:
            raise NotRunningError("the Ingress, which tracks the calls, is not responding: try again")
        return answers[names.INGRESS]

    def _ask(self, method: str, arguments: Mapping[str, tuple[Any, ...]]) -> dict[str, Any]:
        group = self._attached()
        known = {role: args for role, args in arguments.items() if role in group.handles}
        answers = group.ask(method, known)
        return {role: found for role, found in answers.items() if not _is_error(found)}

    def _attached(self) -> Group:
        """Return the group, looked up again if that is due. Raises NotRunningError if it is gone."""
        with self._lock:
            now = time.monotonic()
            if self._group is None or now - self._attached_at > _ATTACH_S:
                self._group = Group.attach(self.name)
                self._attached_at = now
            return self._group


def _traces_in(answers: Mapping[str, Any]) -> dict[str, ActorTrace]:
    return {role: found for role, found in answers.items() if isinstance(found, ActorTrace)}


def _is_error(answer: Any) -> bool:
    return isinstance(answer, dict) and set(answer) == {"error"}
