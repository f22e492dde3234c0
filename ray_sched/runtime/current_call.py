"""What a function can know and say about the call that it runs for."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final, SupportsFloat

from ray_sched.errors import InvalidArgumentError
from ray_sched.runtime import nesting
from ray_sched.wire import cloudburst_pb2 as cb

MAX_TEXT: Final = 200


@dataclass(frozen=True)
class Progress:
    """The progress of a running call, as reported with `CurrentCall.progress`."""

    done: float
    """The amount of completed work. An integral value is an `int`."""
    total: float | None
    """The total amount of work, or None if it was not reported."""
    text: str
    """A description of the current step."""

    def __str__(self) -> str:
        amount = f"{self.done:,.10g}" + ("" if self.total is None else f" of {self.total:,.10g}")
        return f"{amount}: {self.text}" if self.text else amount


def progress_in(work: cb.WorkDone) -> Progress:
    total = _plain(work.total) if work.HasField("total") else None
    return Progress(_plain(work.done), total, work.text)


def _plain(number: float) -> float:
    return int(number) if number.is_integer() else number


class CurrentCall:
    """The context of the running call. `ray_sched.current_call` returns it."""

    def __init__(self, function: nesting.Caller | None) -> None:
        self._requests = () if function is None else function.requests
        self._report = None if function is None else function.report_work
        self.id: str = self._requests[0].id if self._requests else ""
        """The call's id, the same as `Future.id`. All attempts, and all functions of a DAG, share it."""
        self.attempt: int = self._requests[0].attempt if self._requests else 1
        """1 for the first attempt, 2 for the first retry, and so on."""

    def progress(self, done: SupportsFloat, total: SupportsFloat | None = None, text: str = "") -> None:
        """Report the call's progress. Call it as often as you like: at most five reports a second are sent.

        Args:
            done: The amount of completed work, such as a number of rows.
            total: The total amount of work, if known.
            text: A description of the current step. Its first 200 characters are shown.

        Raises:
            InvalidArgumentError: `done` or `total` is not a finite number, or `text` is not a string.
        """
        if not isinstance(text, str):
            raise InvalidArgumentError(f"progress: text must be a str, got {type(text).__name__}")
        work = cb.WorkDone(
            done=_number("done", done),
            total=None if total is None else _number("total", total),
            text=text[:MAX_TEXT].encode(errors="replace").decode(),
        )
        if self._report is not None:
            self._report(self._requests, work)

    def __repr__(self) -> str:
        return f"CurrentCall(id={self.id!r}, attempt={self.attempt})"


def _number(name: str, value: SupportsFloat) -> float:
    if not hasattr(value, "__float__") or not math.isfinite(value):
        raise InvalidArgumentError(f"progress: {name} must be a finite number, got {value!r}")
    return float(value)


def current_call() -> CurrentCall:
    """Return the context of the call that is running this function.

    Outside a call, for example in a unit test, `id` is empty, `attempt` is 1, and `progress` does nothing. A
    batch function gets the `id` and `attempt` of its first call, and reports progress for all its calls.

    Example:
        ```python
        def export(rows: list[str]) -> None:
            call = ray_sched.current_call()
            for number, row in enumerate(rows, 1):
                call.progress(number, len(rows), row)
        ```
    """
    return CurrentCall(nesting.current())
