"""Lets `asyncio.get_event_loop()` work in functions, as it does in a worker of the standard library's pool.

Python makes a loop on demand only for the main thread, in which no function runs. Since 3.14, it makes none.
"""

from __future__ import annotations

import asyncio
import contextlib
import sys

from ray_sched.runtime import nesting


def prepare() -> None:
    if sys.version_info >= (3, 14):
        return

    class _Policy(asyncio.DefaultEventLoopPolicy):
        def get_event_loop(self) -> asyncio.AbstractEventLoop:
            if nesting.caller.get() is None:
                return super().get_event_loop()
            with contextlib.suppress(RuntimeError):
                if not (loop := super().get_event_loop()).is_closed():  # by an earlier call, of any program
                    return loop
            self.set_event_loop(loop := self.new_event_loop())
            return loop

    asyncio.set_event_loop_policy(_Policy())
