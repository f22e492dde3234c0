"""A call without a result, as its client keeps it."""

from __future__ import annotations

import contextvars
from collections.abc import Sequence
from typing import Any

from ray_sched.client.calls.arguments import NO_DEPENDENCIES, ArgumentDependencies
from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.streams import Items
from ray_sched.kvs.lattices import Lattice


class OpenCall:
    """The class attributes are defaults, which most calls keep."""

    options: Options = DEFAULTS
    dependencies: ArgumentDependencies = NO_DEPENDENCIES
    inputs: Sequence[str] = ()
    """The ids of the calls whose results the scheduler adds to its arguments."""
    items: Items | None = None
    """Takes the items of its generator."""
    waits_for_room = True
    """Send the call again while the scheduler's queue is full."""
    wants_result = True
    """If not, its future ends when the call is accepted: see `InFlight._hand_over`."""
    has_files = False
    """Whether the scheduler has arguments for it that are in files of this program."""
    is_renewed = False
    """Whether its function or DAG was registered again for it."""
    has_renewed_limit = False
    failures = 0
    """Counted here only for results of original programs: see `stored_results.py`."""
    held: list[bytes | Lattice | LargeResult] | None = None
    """Results that came while the call was being cancelled; None if it is not."""
    printed: dict[str, PrintedLines] | None = None

    def __init__(
        self,
        future: Future[Any],
        header: bytes,
        arguments: bytes,
        timeout_s: float,
        register: Register | None,
    ) -> None:
        self.future = future
        self.header = header
        """A serialized `CallHeader`; empty for a call that was looked up, and not made here."""
        self.arguments = arguments
        self.timeout_s = timeout_s
        """For the scheduler's reply."""
        self.register = register
        """Registers its function or DAG if that is due; None if its name is all that is known."""
        self.sent_at = 0.0
        self.is_accepted = False
        self.context: contextvars.Context | None = None
        """Where it was made, if its prints are shown."""
