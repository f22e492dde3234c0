"""The options that a release gives the calls of its functions.

A release's options replace those that are declared in the caller's copy of the source file, and fill in those
that the caller has left out. Options that the caller has chosen for this one call stay.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from ray_sched.core.calls.call import Header, header_of
from ray_sched.wire import calls_pb2 as pb


def with_release(header: Header, deployed: Mapping[str, bytes]) -> Header:
    """Return the header of a new call. `deployed` has the `CallOptions` of each deployed function."""
    options = None if header.is_dag else deployed.get(header.name)
    return header if options is None else _merged(header, options)


@lru_cache(maxsize=256)
def _merged(header: Header, options: bytes) -> Header:
    fields, release = pb.CallHeader.FromString(header.raw), pb.CallOptions.FromString(options)
    for field, _ in fields.options.ListFields():
        # Retries that the caller has chosen still need a list of errors.
        if field.name in fields.declared_options and (field.name != "retry_on" or release.retry_on):
            fields.options.ClearField(field.name)  # type: ignore[arg-type]
    chosen = {field.name for field, _ in fields.options.ListFields()} | {*fields.cleared_options}
    for field, _ in release.ListFields():
        if field.name in chosen:
            release.ClearField(field.name)  # type: ignore[arg-type]
    fields.options.MergeFrom(release)
    return header_of(fields.SerializeToString())
