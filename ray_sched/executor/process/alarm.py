"""Ends the executor's process if a function holds the GIL beyond its time limit.

The I/O thread enforces time limits (`run/time_limits.py`), but it cannot run while C code holds the GIL,
for example in a regular expression. So a timer of the kernel ends the process a little later, with SIGALRM.
The next process reports that (`previous_process.py`).

The timer interrupts no other call. It waits until each call of the process is past its own time limit, or
until the Ingress has given up the silent executor.
"""

from __future__ import annotations

import math
import signal
import time
from typing import Final

GRACE_S: Final = 3.0
"""The I/O thread has this time to stop the function itself."""


def set_for(of_functions: list[float], of_tasks: list[float], silent_s: float) -> None:
    """Set the timer. The lists have the monotonic time at which each call's limit is over, or infinity.

    The timer runs only if a plain function has a limit. The Ingress gives up after a silence of `silent_s`.
    """
    ends_at = math.inf
    if of_functions:
        ends_at = min(max(of_functions + of_tasks), min(of_functions) + silent_s)
    left_s = max(0.0, ends_at - time.monotonic()) + GRACE_S
    signal.setitimer(signal.ITIMER_REAL, 0 if ends_at == math.inf else left_s)
