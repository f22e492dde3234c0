"""Which calls were still on their way to an executor when it died? Their callers send them again.

The executor keeps the numbers of its latest calls in a file, and its next process reports them. The Ingress
then returns the calls with the missing numbers. If one of them still arrives, that process does not run it.
New calls get higher numbers. Without the file, as after the loss of a node, `lost_calls.py` applies.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ray_sched.core.calls.destination import Destination
from ray_sched.core.placement.availability import COUNT_MASK

PLACES: Final = 1024
"""The file has the highest number for each remainder of a division by this. Calls may overtake each other."""


def unreceived(received: Iterable[int]) -> tuple[set[int], list[int]]:
    """Return the missing numbers, and for each Ingress the number after which new calls go on."""
    numbers = set(received)
    missing: set[int] = set()
    ends = []
    for highest in {number >> 32: number for number in sorted(numbers)}.values():
        ends.append(min(highest + 2 * PLACES, highest | COUNT_MASK))
        missing.update(range(max(highest - PLACES, highest & ~COUNT_MASK) + 1, ends[-1] + 1))
    return missing - numbers, ends


def can_be_returned(to: Destination) -> bool:
    return bool(to.reply_to) and not to.is_stored
