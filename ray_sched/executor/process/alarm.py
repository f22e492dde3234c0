"""Ends the executor's process if a function holds the GIL beyond its time limit.

The I/O thread enforces time limits (`run/time_limits.py`), but it cannot run while C code holds the GIL,
for example in a regular expression. So a timer of the kernel ends the process a little later, with SIGALRM.
The next process reports that (`previous_process.py`).
"""

from __future__ import annotations

import math
import signal
import time
from typing import Final

GRACE_S: Final = 3.0
"""The I/O thread has this time to stop the function itself."""


def set_for(ends_at: float) -> None:
    """Set the timer for a time limit that is over at this monotonic time. Infinity stops the timer."""
    left_s = max(0.0, ends_at - time.monotonic()) + GRACE_S
    signal.setitimer(signal.ITIMER_REAL, 0 if ends_at == math.inf else left_s)
