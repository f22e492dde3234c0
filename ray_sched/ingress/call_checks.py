"""What the Ingress checks of a call before it accepts it. `limit` is the size of the longest name or id."""

from __future__ import annotations

from collections.abc import Sequence

from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_names
from ray_sched.wire.sockets import check_response_address


def check_call(call: cb.FunctionCall, size: int, limit: int) -> None:
    """Raise BadMessageError for a wrong name or address. `size` is that of the message."""
    if size > limit:  # else no name in it can be too long
        check_names(limit, call.name, call.response_key, call.id)
    if reply_to := call.reply_to:
        check_response_address(reply_to)


def check_dag_call(call: cb.DagCall, limit: int) -> None:
    """As `check_call`, also for the continuations, whose ports have no replies."""
    check_names(limit, call.name, call.id, call.output_key, call.client_id)
    while call.HasField("continuation"):
        check_names(limit, call.continuation.name, call.continuation.id)
        call = call.continuation.call
        check_names(limit, call.name, call.id, call.output_key, call.client_id)
        if address := call.reply_to or call.response_address:
            check_response_address(address)


def accepted_alike(
    accepted: cb.FunctionCall, others: Sequence[tuple[cb.FunctionCall, bytes]], limit: int
) -> dict[str, bytes]:
    """Return the messages of calls that are like an accepted one, by id; none if each needs its own
    checks."""
    if not others or not accepted.reply_to or accepted.response_key or accepted.once:
        return {}
    messages = {call.id: body for call, body in others}
    has_own_ids = len(messages) == len(others) and "" not in messages
    return messages if has_own_ids and 4 * max(map(len, messages)) <= limit else {}
