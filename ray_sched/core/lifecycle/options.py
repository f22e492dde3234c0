"""Which `CallOptions` the group takes. Our client checks more strictly, but others may send any message."""

from __future__ import annotations

from typing import Final

from ray_sched.errors import BadMessageError
from ray_sched.wire import calls_pb2 as pb

MAX_DELAY_S: Final = 100 * 365 * 86_400


def check_options(options: pb.CallOptions) -> None:
    """Raise BadMessageError for options that the group does not take."""
    delay_s, at = options.delay_s, options.at_unix_s
    if (delay_s or at) and not options.detached:
        raise BadMessageError("only a job may have a delay or a time: add the option `detached`")
    if not (is_delay(delay_s) and abs(at) <= 3 * MAX_DELAY_S):
        raise BadMessageError("a job's delay has to be between 0 and 100 years, and its time before 2270")
    pauses_s = [*options.retry_delay_s]
    if len(pauses_s) > 2 or not all(map(is_delay, pauses_s)) or pauses_s != sorted(pauses_s):
        raise BadMessageError("retry_delay_s has the first pause, and then the longest: 0 to 100 years each")
    if not is_delay(options.key_ttl_s):
        raise BadMessageError("key_ttl_s has to be between 0 and 100 years")
    if options.HasField("on_failure"):
        check_options(options.on_failure.options)


def limits_in(options: pb.CallOptions) -> list[str]:
    """Return the names of the limits that have to exist for a call."""
    return [name for name in (options.limit, options.on_failure.options.limit) if name]


def is_delay(seconds: float) -> bool:
    return 0 <= seconds <= MAX_DELAY_S
