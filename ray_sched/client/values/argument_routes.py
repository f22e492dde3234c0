"""The routes of a call's large arguments: `choose_route` returns the first, and `TRANSITIONS` the later ones.

All large arguments of a call take the same route, which is `SentArguments.route`. `large_arguments.py` moves
the bytes and applies the events. `core/values/arguments.py` is the scheduler's side.

    FILES ----------------+
                          +--> STORE --> MESSAGE
    MESSAGE_THEN_STORE ---+

A fallback only leads to the right, and may skip STORE: the new route needs less of the program and of the
executor. The route changes only when the bytes have moved. If an upload fails, "upload failed" applies to
the old route. docs/large-values.md has the size limits.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

ArgumentRoute = Literal["files", "store", "message, then store", "message"]

FILES: Final = "files"
"""The program's files in shared memory. Another machine fetches them from the program. This is the fastest
route, but it ends if the program is killed. So do calls that are not jobs and have no idempotency key."""
STORE: Final = "store"
"""The key-value store, so the arguments outlive the program. On its own machine, it links the program's files
(`kvs/value_files.py`). The caller blocks until it has them."""
MESSAGE_THEN_STORE: Final = "message, then store"
"""For a job whose caller must not block. It is sent at once, so it keeps its place among the calls. Its
arguments move to the store afterwards, where they take no memory while it waits."""
MESSAGE: Final = "message"
"""Inline in the call's message, which passes through the scheduler. Every executor can read that."""

CallType = Literal["plain", "result key", "idempotency key", "job"]
"""How a call is classified. If several values apply, the last one in this list counts."""
Files = Literal["none", "remote", "local"]
"""Whether the arguments can be in files that executors read. "local": on the scheduler's machine."""
Store = Literal["none", "later", "now"]
"""When the store can take the arguments. "none": the executors cannot read it, or it has just failed.
"later": this thread must not block."""
Size = Literal["fits", "exceeds message", "exceeds store"]
"""Whether the files together exceed the limit of a message, or one of them that of the store."""


def choose_route(call: CallType, files: Files, store: Store, size: Size = "fits") -> ArgumentRoute:
    """Return the first route of a call's large arguments."""
    if files != "none":
        if call == "plain" or (call == "result key" and files != "remote"):
            return FILES
        # The call should outlive its program, but no other route can take that much.
        has_no_other = size == "exceeds store" or (size == "exceeds message" and store != "now")
        if has_no_other and call != "job":
            return FILES
    if store == "now":
        return STORE
    return MESSAGE_THEN_STORE if call == "job" and store == "later" else MESSAGE


Event = Literal["release files", "accepted", "upload failed", "send inline"]


class Fallback(NamedTuple):
    """The routes on which an event has an effect, and the route that follows."""

    before: tuple[ArgumentRoute, ...]
    after: ArgumentRoute


TRANSITIONS: Final[dict[Event, Fallback]] = {
    # An executor cannot read the files, or the client closes.
    "release files": Fallback((FILES,), STORE),
    # The scheduler has accepted the job, and it has not ended yet.
    "accepted": Fallback((MESSAGE_THEN_STORE,), STORE),
    # One of these two transitions has failed: the store is full or unavailable, or executors cannot read it.
    "upload failed": Fallback((FILES, MESSAGE_THEN_STORE), MESSAGE),
    # The executor cannot get the arguments from the store either, or is a Cloudburst executor.
    "send inline": Fallback((FILES, STORE, MESSAGE_THEN_STORE), MESSAGE),
}
"""The fallbacks, after a call was sent. For arguments that exceed a message, the last one raises an error."""
