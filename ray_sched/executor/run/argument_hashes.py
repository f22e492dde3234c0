"""Stores the input hashes of calls with idempotency keys. The client compares them."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any, Final

from ray_sched.code.hashes import short_hash_of
from ray_sched.core.runs.requests import RunRequest
from ray_sched.errors import RaySchedError
from ray_sched.kvs.client import KvsClient
from ray_sched.wire import calls_pb2 as pb

logger = logging.getLogger(__name__)

KEPT_S: Final = 7 * 86_400
"""How long hashes are kept from the start of the call, in addition to its `key_ttl_s`."""


def store_hashes(kvs: KvsClient, request: RunRequest, arguments: Sequence[Any]) -> None:
    """Store the hashes of a request's arguments. Call this before the function can change them."""
    header = request.header
    function = request.function if header.is_dag or header.is_step else ""
    if function not in header.fields.hashes or header.fields.first_name:  # a continuation has other arguments
        return
    message = pb.ArgumentHashes()
    message.CopyFrom(header.fields.hashes[function])
    for place, (known, argument) in enumerate(zip(message.hashes[:], arguments, strict=False)):
        if not known:
            message.hashes[place] = short_hash_of(argument)
    try:
        kvs.put_expiring(message.key, message.SerializeToString(), KEPT_S + int(header.options.key_ttl_s))
    except RaySchedError as error:
        logger.warning(
            "later calls with the idempotency key of %s cannot compare their inputs: %s", request.id, error
        )
