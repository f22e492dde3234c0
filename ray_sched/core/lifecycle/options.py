"""Validates the options of calls, and merges in the options that an app's release declares.

A native client checks more strictly, but others may send any message.

A release's options replace those that are declared in the caller's copy of the source file, and fill in those
that the caller has left out. Options that the caller has chosen for this one call stay.

A Django task has the options that its release has for its queue, whoever starts it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from ray_sched.core.calls.call import Header, header_of
from ray_sched.core.calls.option_rules import MAX_DELAY_S, is_delay
from ray_sched.core.catalog.known_releases import KnownReleases
from ray_sched.errors import InvalidArgumentError
from ray_sched.wire import calls_pb2 as pb
from ray_sched.wire.sizes import MAX_CALL_CPUS


def check_options(options: pb.CallOptions) -> None:
    """Raise InvalidArgumentError for options that the group does not take."""
    delay_s, at = options.delay_s, options.at_unix_s
    if (delay_s or at) and not options.detached:
        raise InvalidArgumentError("only a job can have a delay or a start time: set the option `detached`")
    if not (is_delay(delay_s) and abs(at) <= 3 * MAX_DELAY_S):
        raise InvalidArgumentError(
            "a job's delay must be between 0 and 100 years, and its start time before 2270, got "
            f"{delay_s:g} s and Unix time {at:g}"
        )
    delays_s = [*options.retry_delay_s]
    if len(delays_s) > 2 or not all(map(is_delay, delays_s)) or delays_s != sorted(delays_s):
        raise InvalidArgumentError(
            "retry_delay_s must be the initial and the maximum backoff, each between 0 and 100 years, got "
            f"{delays_s[:3]}"
        )
    if not is_delay(options.key_ttl_s):
        raise InvalidArgumentError(f"key_ttl_s must be between 0 and 100 years, got {options.key_ttl_s:g}")
    if not 0 <= options.num_cpus <= MAX_CALL_CPUS:
        raise InvalidArgumentError(
            f"num_cpus must be between 0 and {MAX_CALL_CPUS}, got {options.num_cpus:g}"
        )
    if options.HasField("on_failure"):
        check_options(options.on_failure.options)


def limits_in(options: pb.CallOptions) -> list[str]:
    """Return the names of the limits that have to exist for a call."""
    return [name for name in (options.limit, options.on_failure.options.limit) if name]


def with_release(header: Header, deployed: Mapping[str, bytes], releases: KnownReleases) -> Header:
    """Return the header of a new call. `deployed` has the `CallOptions` of each deployed function."""
    if header.is_dag:
        return header
    options, found = deployed.get(header.name), releases.serving.get(header.name)
    if header.target.releases and (kind := releases.draining_kind(header.target)):
        found = releases.draining[kind, header.name]
        options = found[0].options
    if options is None:
        return header
    if found is not None:
        function, project = found
        queue = project.queue_settings.get(header.fields.queue or function.queue)
        if header.fields.queue:
            return header if queue is None else _in_queue(header, queue.options)
        if queue is not None:  # protobuf reads concatenated messages as one
            return _merged(header, queue.options + options, function.queue)
    return _merged(header, options)


def _in_queue(header: Header, of_queue: bytes) -> Header:
    """Return the header of a Django task. Its sender chooses only the queue, the priority and the time."""
    given = header.options
    options = pb.CallOptions(priority=given.priority, at_unix_s=given.at_unix_s, detached=given.detached)
    options.MergeFromString(of_queue)
    if options == given:
        return header
    fields = pb.CallHeader.FromString(header.raw)
    fields.options.CopyFrom(options)
    return header_of(fields.SerializeToString())


@lru_cache(maxsize=256)
def _merged(header: Header, options: bytes, queue: str = "") -> Header:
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
    fields.queue = fields.queue or queue
    return header_of(fields.SerializeToString())
