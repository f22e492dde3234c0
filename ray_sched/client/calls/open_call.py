"""A call without a result."""

from __future__ import annotations

import contextvars
from dataclasses import dataclass
from typing import Any

from ray_sched.client.calls.arguments import ArgumentDependencies
from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future
from ray_sched.client.options import Options
from ray_sched.client.streams import Items
from ray_sched.kvs.lattices import Lattice
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import ports


@dataclass(eq=False, slots=True)
class OpenCall:
    future: Future[Any]
    port: int
    content: cb.FunctionCall | cb.DagCall | bytes
    """Its message. Bytes take much less memory."""
    timeout_s: float
    """For the scheduler's reply."""
    options: Options
    needs: ArgumentDependencies
    register: Register | None = None
    """Registers its function or DAG if that is due; None if its name is all that is known."""
    items: Items | None = None
    """Takes the items of its generator."""
    waits_for_room: bool = True
    """Repeat the call while the scheduler's queue is full."""
    id: str = ""
    """Empty until it is sent, and while it waits to be repeated."""
    sent_at: float = 0.0
    attempts: int = 0
    failures: int = 0
    """Attempts that count against `retries`."""
    is_renewed: bool = False
    """Whether its function or DAG was registered again for it."""
    held: list[bytes | Lattice] | None = None
    """Results that came while the call was being cancelled; None if it is not."""
    context: contextvars.Context | None = None
    """Where it was made, if its prints are shown."""
    printed: dict[str, PrintedLines] | None = None
    has_files: bool = False
    """Whether its executor has read the arguments that are in files."""

    @property
    def message(self) -> cb.FunctionCall | cb.DagCall:
        if isinstance(self.content, bytes):
            self.content = (cb.DagCall if self.port == ports.DAG_CALL else cb.FunctionCall).FromString(
                self.content
            )
        return self.content

    def serialized(self) -> bytes:
        if not isinstance(self.content, bytes):
            self.content = self.content.SerializeToString()
        return self.content
