"""What a client can do with a group of this version. `older.py` overrides what others do differently."""

from __future__ import annotations

import enum
from collections.abc import Callable, Collection
from typing import ClassVar, Final

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.options import NAMES, Options
from ray_sched.client.values.arguments import Given
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.runtime.remote_errors import title
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.sizes import MAX_MESSAGE_BYTES

FAR_STAY_BYTES: Final = 1 << 20
"""A program on another machine gets smaller results at once, unless their calls have inputs.

Fetching each of them would take a round trip.
"""


class Feature(enum.Enum):
    """A feature that not every scheduler has."""

    APPS = enum.auto()
    JOBS = enum.auto()
    KEYWORDS = enum.auto()
    KINDS = enum.auto()
    SETTINGS = enum.auto()
    """`batch_size` and `setup` of a function."""
    STREAMS = enum.auto()


class Peer:
    """A scheduler, as it was when the client connected.

    Args:
        options: The names of the options that it knows.
        is_durable: It keeps jobs on disk.
    """

    channel_type: ClassVar[type[Channel]] = Channel
    splits_code = True
    """Whether all executors load a function from several parts, or from a call's header."""
    takes_stored_arguments = True
    """Whether the executors read large arguments from the store."""
    takes_stored_jobs = False
    """Whether they do so for jobs, even if not for other calls. Cloudburst executors get no jobs."""
    takes_blocks = True
    """Whether the scheduler takes the items of a map in blocks."""
    takes_parts = False
    """Whether the executors read arguments that name the files of other calls."""
    has_pauses = False
    """Whether the scheduler knows `Client.pause`."""
    runs_now = False
    """Whether the scheduler knows `Client.run_now`."""
    links_files = False
    """Whether the scheduler keeps the files of a call with an idempotency key, if they are on its machine."""
    takes_body_from_store = True
    """Whether the message that registers a function may name a store key in place of the body."""
    tracks_programs = True
    """Whether the scheduler removes the unnamed DAGs of a program that has exited."""
    reads_local_files = True
    """Whether large arguments can be files, if the scheduler is on this machine."""
    fetches_files = True
    """Whether executors fetch these files from a program on another machine."""
    stores_results = False
    """Whether each result is written to the store, at the id of its call, instead of being sent."""
    far_stay_bytes = FAR_STAY_BYTES
    """`CallHeader.stay_bytes` for a program on another machine."""
    max_message_bytes = MAX_MESSAGE_BYTES
    """The size above which the scheduler refuses a call."""

    def __init__(self, options: Collection[str] = NAMES, *, is_durable: bool = False) -> None:
        self.is_durable = is_durable
        self._options = options

    def update(self, other: Peer) -> None:
        """Copy the capabilities of `other`, which comes from a newer connect reply of the scheduler."""
        self.is_durable = other.is_durable
        self._options = other._options
        self.has_pauses = other.has_pauses
        self.runs_now = other.runs_now

    # --- refusing what it lacks ---

    def why_not(self, feature: Feature) -> str:
        """Return why the scheduler lacks a feature, and what to do; "" if it has the feature."""
        return ""

    def has(self, feature: Feature) -> bool:
        return not self.why_not(feature)

    def require(self, feature: Feature, what: str = "", error: type[RaySchedError] = BadMessageError) -> None:
        """Raise `error` if the scheduler lacks a feature. `what` names the call, function or DAG."""
        if reason := self.why_not(feature):
            raise error(f"{what}: {reason}" if what else reason)

    def require_run_now(self) -> None:
        if not self.runs_now:
            raise BadMessageError("this group runs version 0.5 or earlier, which lacks run_now: upgrade it")

    def check_options(self, name: str, options: Options) -> None:
        """Raise BadMessageError if the scheduler would ignore an option of a call."""
        if unknown := [each for each in options.chosen() if each not in self._options]:
            raise BadMessageError(f"{title(name)!r}: {self._why_not_options(' or '.join(unknown))}")

    def _why_not_options(self, names: str) -> str:
        return f"this group runs an earlier version of ray_sched, without the option {names}: upgrade it"

    # --- requests ---

    def request_parts(self, body: bytes) -> list[bytes]:
        """Return the parts of a request of the Cloudburst protocol."""
        return [body, WANTS_REASON]

    def needs_archive_in_store(self, name: str) -> bool:
        """Return whether this name is a source archive that must be written straight to the store."""
        return False

    # --- calls ---

    def send_with_futures(
        self, call: PendingCall, given: Given, table: PendingCalls, send: Callable[[PendingCall, Given], None]
    ) -> None:
        """Send a call that has futures among its arguments."""
        call.change_header(stay_bytes=LARGE_BYTES, has_futures=True)
        send(call, given)
