"""Runs the `atexit` hooks of a program's process, within a time limit.

The process ends with `os._exit`, because a function or its threads may still run. So this module replaces
`atexit.register`, and has a list of its own.

Outside an app, the hooks that the program's modules register while they are imported are left out: the
program runs them itself, and they may remove files that it still needs.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from ray_sched.code.import_log import working_directory
from ray_sched.runtime import nesting, spans
from ray_sched.runtime.remote_errors import kind_of
from ray_sched.serialization import own_modules

logger = logging.getLogger(__name__)

LIMIT_S: Final = 5.0
"""The time for all hooks together."""


class _Hook(NamedTuple):
    function: Callable[..., object]
    call: Callable[[], object]
    folder: str
    """The working directory of its program; "" if that was removed."""


class ExitHooks:
    def __init__(self) -> None:
        self._hooks: list[_Hook] = []
        self._running_name = ""

    def install(self, *, is_app: bool) -> None:
        """Collect the hooks that are registered from now on."""

        def register(function: Callable[..., object], /, *args: Any, **keywords: Any) -> Any:
            frame = sys._getframe(1)
            module = frame.f_globals.get("__name__") or "builtins"
            is_import = (
                frame.f_code.co_name == "<module>" if nesting.is_initializing() else nesting.is_importing()
            )
            is_of_program = not is_app and is_import and own_modules.is_own(module)
            if not is_of_program:
                self._add(function, partial(function, *args, **keywords))
            return function

        def unregister(function: Callable[..., object], /) -> None:
            self._hooks[:] = [hook for hook in self._hooks if hook.function != function]

        self._add(logging.shutdown, logging.shutdown)  # it flushes the user's handlers
        self._add(spans.flush, spans.flush)  # `opentelemetry-instrument` has registered its hook before
        vars(atexit).update(register=register, unregister=unregister)

    def _add(self, function: Callable[..., object], call: Callable[[], object]) -> None:
        self._hooks.append(_Hook(function, call, working_directory()))

    def run(self) -> None:
        """Run each hook once, the latest first. Return after `LIMIT_S` at the latest."""
        hooks, self._hooks = self._hooks, []
        if not hooks:
            return
        thread = threading.Thread(target=self._run, args=(hooks,), name="executor-atexit", daemon=True)
        thread.start()
        thread.join(LIMIT_S)
        if thread.is_alive():
            logger.warning("the atexit hook %s did not finish within %g s", self._running_name, LIMIT_S)

    def _run(self, hooks: list[_Hook]) -> None:
        nesting.work_for_no_function()
        for hook in reversed(hooks):
            self._running_name = getattr(hook.function, "__qualname__", type(hook.function).__name__)
            try:
                with contextlib.suppress(OSError):
                    os.chdir(hook.folder)
                hook.call()
            except BaseException as error:
                logger.warning("the atexit hook %s failed: %s", self._running_name, kind_of(error))
