"""Gives the settings that a `setup` has made for its own thread to the other threads that run functions.

These are the threads of nested calls, and that of the event loop. They get the context variables, PyTorch's
modes, and the plain data in `threading.local` objects. Other objects there, such as connections, are meant
for one thread.
"""

from __future__ import annotations

import contextvars
import copy
import gc
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final

from ray_sched.code.captured import CONSTANTS
from ray_sched.runtime import nesting

MAX_DEPTH: Final = 4
Change = Callable[[], object]


class ThreadSettings:
    def __init__(self, local_home: nesting.Home | None = None) -> None:
        """`local_home` is set in local mode. It tells each thread which group its nested calls go to."""
        self._local_home = local_home
        self._changes: list[Change] = []

    def capture(self) -> None:
        """Remember the settings of the present thread."""
        variables = [partial(variable.set, value) for variable, value in contextvars.copy_context().items()]
        self._changes = [*variables, *_of_locals()]
        with suppress(Exception):  # an old version lacks some functions
            self._changes.extend(_of_torch(sys.modules["torch"]))

    def apply(self) -> None:
        """Give the present thread these settings."""
        nesting.set_thread_home(self._local_home)
        for change in self._changes:
            with suppress(Exception):  # a subclass of `threading.local` may refuse an attribute
                change()


def _of_locals() -> Iterator[Change]:
    for local in [each for each in gc.get_objects() if issubclass(type(each), threading.local)]:
        with suppress(Exception):  # a subclass may run any code
            plain = {name: value for name, value in vars(local).items() if _is_plain(value, MAX_DEPTH)}
            yield from (partial(_set_copy, local, name, value) for name, value in plain.items())


def _set_copy(local: object, name: str, value: Any) -> None:
    setattr(local, name, copy.deepcopy(value))


def _is_plain(value: Any, depth: int) -> bool:
    if type(value) not in (tuple, list, dict, set, frozenset):
        return type(value) in CONSTANTS
    items = value.items() if type(value) is dict else value
    return depth > 0 and all(_is_plain(item, depth - 1) for item in items)


def _of_torch(torch: Any) -> Iterator[Change]:
    if not torch.is_grad_enabled():
        yield partial(torch.set_grad_enabled, False)
    if torch.cuda.is_initialized():
        yield partial(torch.cuda.set_device, torch.cuda.current_device())
    if (device := torch.get_default_device()).type != "cpu":
        yield partial(torch.set_default_device, device)
    for kind in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
        yield partial(torch.set_autocast_enabled, kind, True)
        yield partial(torch.set_autocast_dtype, kind, torch.get_autocast_dtype(kind))
