"""What a client can do with a native group. `cloudburst.py` overrides what others do differently."""

from __future__ import annotations

import enum
from collections.abc import Callable
from typing import ClassVar, Final

from ray_sched.blobs.shared_files import LARGE_BYTES
from ray_sched.client.calls.channel import Channel
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls
from ray_sched.client.options import Options
from ray_sched.client.values.arguments import Given
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.wire.codec import WANTS_REASON
from ray_sched.wire.sizes import MAX_MESSAGE_BYTES

FAR_STAY_BYTES: Final = 1 << 20
"""A program on another machine gets smaller results at once, unless their calls have inputs.

Fetching each of them would take a round trip.
"""


class Feature(enum.Enum):
    """A feature that a Cloudburst scheduler lacks. The value says so, and what to do."""

    APPS = "does not support apps: use `ray-sched up`"
    JOBS = "does not support jobs, schedules or limits: use `ray-sched up`"
    KEYWORDS = "does not support keyword arguments"
    KINDS = "supports no kind of executor except gpu"
    SETTINGS = (
        "supports neither batch_size nor setup; use DagFunction(batching=True), or a class "
        "with a `run` method"
    )
    STREAMS = "does not support streams; a plain call returns all items"


class Peer:
    """A scheduler, as it was when the client connected. If it `is_durable`, it keeps jobs on disk."""

    channel_type: ClassVar[type[Channel]] = Channel
    splits_code = True
    """Whether all executors load a function from several parts, or from a call's header."""
    takes_stored_arguments = True
    """Whether the executors read large arguments from the store."""
    takes_stored_jobs = False
    """Whether they do so for jobs, even if not for other calls. Cloudburst executors get no jobs."""
    takes_blocks = True
    """Whether the scheduler takes the items of a map in blocks."""
    takes_parts = True
    """Whether the executors read arguments that name the files of other calls."""
    takes_body_from_store = True
    """Whether the message that registers a function may name a store key in place of the body."""
    has_holders = True
    """Whether the store removes the values that have no holder: see `core/calls/holders.py`."""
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
    limits_messages = True
    """Whether it refuses a message above `max_message_bytes`."""
    max_message_bytes = MAX_MESSAGE_BYTES
    """The size above which the scheduler refuses a call."""

    def __init__(self, *, is_durable: bool = False) -> None:
        self.is_durable = is_durable

    # --- refusing what it lacks ---

    def has(self, feature: Feature) -> bool:
        return True

    def require(self, feature: Feature, what: str = "", error: type[RaySchedError] = BadMessageError) -> None:
        """Raise `error` if the scheduler lacks a feature. `what` names the call, function or DAG."""
        if not self.has(feature):
            reason = f"a Cloudburst scheduler {feature.value}"
            raise error(f"{what}: {reason}" if what else reason)

    def check_options(self, name: str, options: Options) -> None:
        """Raise BadMessageError if the scheduler would ignore an option of a call."""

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
