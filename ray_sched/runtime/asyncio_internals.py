"""All uses of asyncio's private names. A Python without these is refused at import.

`running_loop` returns this thread's running event loop, or None. The public `asyncio.get_running_loop` raises
instead, which is too slow for a check that each call makes.
"""

import asyncio
import contextlib
import threading

try:
    from asyncio import _get_running_loop, _leave_task
except ImportError as error:
    raise ImportError(f"ray_sched does not support this Python ({error}): use Python 3.11 to 3.14") from None

running_loop = _get_running_loop


class MovableLoop(asyncio.SelectorEventLoop):
    """An event loop that a new thread can take over while a task blocks the present thread."""

    _thread_id: int | None

    def leave_thread(self) -> None:
        """Let another thread run this loop, although the present one is in the middle of a step."""
        if (task := asyncio.current_task(self)) is not None:
            with contextlib.suppress(RuntimeError):  # from Python 3.14, each thread has its own current task
                _leave_task(self, task)
        self._thread_id = None

    def on_former_thread_ended(self) -> None:
        """Mark the loop as running again, after `run_forever` has returned in a thread that left it.

        This also wakes the loop, so that it runs the callbacks which that thread has added.
        """
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(lambda: setattr(self, "_thread_id", threading.get_ident()))
