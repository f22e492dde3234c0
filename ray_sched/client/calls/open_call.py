"""A call without a result, as its client keeps it, and the table of these calls."""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Sequence
from typing import Any

from ray_sched.client.calls.printed_lines import PrintedLines
from ray_sched.client.calls.renewal import Register
from ray_sched.client.future import Future, LargeResult
from ray_sched.client.options import DEFAULTS, Options
from ray_sched.client.streams import Items
from ray_sched.client.values.arguments import NO_DEPENDENCIES, ArgumentDependencies
from ray_sched.errors import NotRunningError
from ray_sched.kvs.lattices import Lattice
from ray_sched.wire import calls_pb2 as pb

Outcome = bytes | Lattice | LargeResult | Callable[[], Lattice]
"""What `Future.set_result` takes."""
Check = Callable[["OpenCall", Outcome], None]


class OpenCall:
    """A call without a result. The class attributes are defaults, which most calls keep."""

    options: Options = DEFAULTS
    dependencies: ArgumentDependencies = NO_DEPENDENCIES
    inputs: Sequence[str] = ()
    """The names of the calls whose results the scheduler adds to its arguments."""
    aliases: Sequence[pb.InputAlias] = ()
    functions: Sequence[str] = ()
    """The functions of a DAG that get arguments, in their order."""
    items: Items | None = None
    """Takes the items of its generator."""
    waits_for_room = True
    """Send the call again while the scheduler's queue is full."""
    wants_result = True
    """If False, the future ends when the call is accepted: see `Sender._hand_over`."""
    blocks_caller = False
    """Whether its caller waits for its acceptance, even in an event loop."""
    has_files = False
    """Whether `arguments` name files of this program."""
    large: SentArguments | None = None
    """Set when it is sent, if it has large arguments."""
    is_renewed = False
    """Whether its function or DAG was registered again for it."""
    has_renewed_limit = False
    early_refusals = 0
    """How often the scheduler did not yet have an input that is a call of another client."""
    joined = ""
    """The id of the earlier call with its idempotency key, once the scheduler has named it."""
    check: Check | None = None
    """Gets the result and ends the call. See `idempotency_keys.py`, also for the next three attributes."""
    compared: ArgumentDependencies = NO_DEPENDENCIES
    """All its futures and files, until its arguments are compared."""
    comparisons: dict[bool, Future[Any]] | None = None
    """The calls that compare its arguments in the group, by whether they are jobs."""
    is_repeated = False
    """Whether the call was made again, because the call that it or an input had joined has not run."""
    failures = 0
    """The failed attempts. Only calls to original programs count them: see `peers/in_program.py`."""
    held: list[bytes | Lattice | LargeResult] | None = None
    """Results that came while the call was being cancelled; None if it is not."""
    printed: dict[str, PrintedLines] | None = None
    context: contextvars.Context | None = None
    """The context in which the call was made, if its prints are shown."""
    sent_at = 0.0
    is_accepted = False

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
        """How long to wait for the scheduler's reply."""
        self.register = register
        """Registers its function or DAG if that is due; None if its name is all that is known."""

    @property
    def is_own(self) -> bool:
        """Whether this client has made the call."""
        return bool(self.header)

    @property
    def sent_arguments(self) -> bytes:
        return self.arguments if self.large is None else self.large.message

    def change_header(self, **fields: Any) -> None:
        """Give the call a header of its own, with these fields. Empty values change nothing."""
        header = pb.CallHeader.FromString(self.header)
        header.MergeFrom(pb.CallHeader(**fields))
        self.header = header.SerializeToString(deterministic=True)


class SentArguments:
    """Where the scheduler finds the large arguments of a call. This may outlive the call and its future."""

    def __init__(self, call: OpenCall, stored_bytes: int) -> None:
        self.stored_bytes = stored_bytes
        """An argument without a file may go to the store if it has this size or more."""
        self.id, self.what, self.timeout_s = call.future.id, call.future.what, call.timeout_s
        self.header, self.own = call.header, call.arguments
        self.has_files, self.files = call.has_files, call.dependencies.files
        self.size = call.dependencies.size
        """The bytes in files."""
        self.message = call.arguments
        """The arguments as they were last sent."""
        self.is_in_files = call.has_files
        """Whether `message` names the files."""
        self.keys: list[str] = []
        """The store keys of the arguments that are in the store."""
        self.needs_program = call.has_files
        """Whether the scheduler may have a message that names the files."""
        self.is_freed = False


class OpenCalls:
    """A client's open calls. Thread-safe: only the thread that removes a call ends its future."""

    def __init__(self) -> None:
        self.unfinished: dict[Future[Any], OpenCall] = {}
        """All calls that this client has made, also those that wait here."""
        self.sent: dict[str, OpenCall] = {}
        """The calls that the scheduler may have, by id or by the name with which they were looked up."""
        self.on_failure: Callable[[OpenCall, BaseException], None] = lambda call, error: None

    def finish(self, call: OpenCall, result: Outcome) -> None:
        """End a call with its result, or let its `check` do so."""
        if call.check is not None:
            call.check(call, result)
        elif self.remove(call):
            call.future.set_result(result)

    def end(self, call: OpenCall, result: Outcome) -> None:
        if self.remove(call):
            call.future.set_result(result)

    def fail(self, call: OpenCall, error: BaseException) -> None:
        if self.remove(call):
            self.on_failure(call, error)
            call.future.set_exception(error)

    def remove(self, call: OpenCall) -> bool:
        """Forget a call. Returns whether it was open: then the caller has to end its future."""
        if call.future.keyed is not None and call.wants_result:
            # They refer to the call, which would keep large inputs until a collection of cycles.
            call.check = call.future.keyed = None
        was_sent = self.sent.pop(call.future.id, None) is not None
        return self.unfinished.pop(call.future, None) is not None or (was_sent and not call.is_own)

    def fail_sent(self, reason: str, error: type[NotRunningError] = NotRunningError) -> None:
        for call in [*self.sent.values()]:
            self.fail(call, error(f"call {call.future.what}: {reason}"))
