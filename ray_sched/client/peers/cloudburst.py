"""The adapters for groups with Cloudburst programs, and for Cloudburst schedulers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from ray_sched.client.calls.answer_stream import AnswerStream
from ray_sched.client.calls.batches import Batches
from ray_sched.client.calls.channel import Channel, Events
from ray_sched.client.calls.pending_call import PendingCall, PendingCalls, event_of
from ray_sched.client.options import Options
from ray_sched.client.peers import in_program
from ray_sched.client.peers.capabilities import Feature, Peer
from ray_sched.client.transport.connection import Connection
from ray_sched.client.transport.replies import response_in
from ray_sched.client.values.arguments import Given
from ray_sched.code import sources
from ray_sched.config import Config
from ray_sched.core.calls.call import header_of
from ray_sched.core.cloudburst import cloudburst_messages
from ray_sched.errors import BadMessageError, RaySchedError
from ray_sched.runtime.remote_errors import title
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire import ports
from ray_sched.wire.message_types import ANNA, DURABLE, MAX_MESSAGE, ONLY_NATIVE

CLOUDBURST_OPTIONS: Final = ("retries", "retry_on", "priority", "detached", "affinity")
"""The options that work with a Cloudburst scheduler.

The client retries by itself. The scheduler has no queue to order, and keeps every result. Affinity is only a
hint.
"""


def peer_of(about: str) -> Peer:
    """Return the peer for what a scheduler says about itself. A Cloudburst one says nothing."""
    words = about.split()
    if not words:
        return CloudburstPeer()
    peer = (Peer if ONLY_NATIVE in words else MixedPeer)(is_durable=DURABLE in words)
    peer.has_holders = ANNA not in words
    for word in words:
        if word.startswith(MAX_MESSAGE):
            peer.max_message_bytes = int(word.removeprefix(MAX_MESSAGE))
    return peer


def own_peer(config: Config) -> Peer:
    """Return the peer for an actor of a group.

    The actor starts before any executor, and Cloudburst executors may join later.
    """
    peer = MixedPeer(is_durable=bool(config.kvs.path))
    peer.has_holders = config.store_has_holders
    peer.takes_stored_jobs = config.has_own_store
    peer.max_message_bytes = config.scheduler.max_message_bytes
    return peer


class MixedPeer(Peer):
    """A native group that has Cloudburst programs, or may get them.

    Its scheduler decides for each call whether it needs values in the places of futures.
    """

    splits_code = takes_stored_arguments = takes_parts = fetches_files = False
    far_stay_bytes = 0

    def send_with_futures(
        self, call: PendingCall, given: Given, table: PendingCalls, send: Callable[[PendingCall, Given], None]
    ) -> None:
        call.change_header(can_send_values=True)
        super().send_with_futures(call, given, table, send)


class _NoAnswers(AnswerStream):
    """An answer stream that only checks that the scheduler still replies."""

    def confirm(self, wait_s: float = 0.0) -> None:
        """Do nothing: a confirmation would crash a Cloudburst scheduler."""


class _SingleCalls(Batches):
    """A Cloudburst scheduler takes one call in each request. The result will be in the store."""

    def __init__(self, connection: Connection, events: Events) -> None:
        super().__init__(connection, events.on_refused, is_for_server=False)
        self._on_stored = events.on_stored

    def add(self, call: PendingCall, in_flight: int) -> None:
        header, what = header_of(call.header), f"call {call.future.what}"
        key = call.future.key or call.future.id

        def on_reply(reply: list[bytes] | RaySchedError) -> None:
            try:
                response_in(reply, what)
            except RaySchedError:
                if call.apply(event_of(reply)):
                    self._on_refused(call, reply)
            else:
                call.apply("accept")
                self._on_stored(call, key)

        if header.is_dag:
            port, body = ports.DAG_CALL, cloudburst_messages.dag_call(header, key, call.arguments)
        else:
            port, body = ports.FUNCTION_CALL, cloudburst_messages.function_call(header, key, call.arguments)
        self._connection.send_request(port, [body], what, call.timeout_s, on_reply)


class CloudburstChannel(Channel):
    """A Cloudburst scheduler forgets a call once it has passed it on."""

    stream_type = _NoAnswers
    can_cancel = False

    def __init__(
        self, connection: Connection, table: PendingCalls, events: Events, program: str, *, reports: bool,
        is_for_server: bool,
    ) -> None:  # fmt: skip
        super().__init__(connection, table, events, "", reports=False, is_for_server=is_for_server)
        self.batches = _SingleCalls(connection, events)

    @property
    def reply_to(self) -> str:
        return ""

    def cancel(self, ids: Sequence[str], scope: pb.Cancellation.Scope, timeout_s: float) -> bool:
        raise BadMessageError("a Cloudburst scheduler cannot cancel calls")

    def _look_up(self, name: str, timeout_s: float, watch: bool) -> pb.CallStates:
        """Find nothing: a Cloudburst scheduler tracks neither calls nor their progress."""
        return pb.CallStates()

    def keep_in_touch(self) -> None:
        """Do nothing: a Cloudburst scheduler tracks no programs."""


class CloudburstPeer(Peer):
    """Cloudburst's own scheduler."""

    channel_type = CloudburstChannel
    takes_blocks = takes_parts = splits_code = tracks_programs = limits_messages = has_holders = False
    takes_stored_arguments = takes_body_from_store = reads_local_files = fetches_files = False
    stores_results = True
    far_stay_bytes = 0

    def has(self, feature: Feature) -> bool:
        return False

    def check_options(self, name: str, options: Options) -> None:
        if names := " or ".join(each for each in options.chosen() if each not in CLOUDBURST_OPTIONS):
            raise BadMessageError(
                f"{title(name)!r}: a Cloudburst scheduler does not support the option {names}: use "
                "`ray-sched up`"
            )

    def request_parts(self, body: bytes) -> list[bytes]:
        return [body]  # a second part would crash it

    def needs_archive_in_store(self, name: str) -> bool:
        return sources.is_archive(name)  # it would list the archive as a function

    def send_with_futures(
        self, call: PendingCall, given: Given, table: PendingCalls, send: Callable[[PendingCall, Given], None]
    ) -> None:
        in_program.send_with_values(call, given, table, send)
