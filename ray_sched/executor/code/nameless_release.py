"""Loads a *nameless release*: functions that have a `setup` but no app, in a dedicated executor.

The Policy names the functions. They are loaded as all registered functions are, but they stay for good, and
they share one `setup` (see `core/catalog/nameless_releases.py`). The program may add functions later.

If no function can be set up, and the release has no other executor, this one takes calls nevertheless. Each
call then tries again, so its caller gets the real exception.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial

from ray_sched.core.catalog.nameless_releases import key_of_code
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.executor.code.loaded_functions import Functions
from ray_sched.executor.run.invocation import served_of
from ray_sched.observe.logs import fields
from ray_sched.runtime.remote_errors import kind_of, place_of
from ray_sched.wire import kinds
from ray_sched.wire.apps_pb2 import DeployedFunction

logger = logging.getLogger(__name__)


class LoadedNamelessRelease:
    """The nameless release that this executor runs. The arguments are as for `LoadedRelease`."""

    def __init__(self, kind: str, table_key: str, on_change: Callable[[ReleaseLoad], None]) -> None:
        self.kind = kind
        self.may_load = threading.Event()
        """Set when the process is prepared for the user's code."""
        self._key_of = partial(key_of_code, table_key, kinds.parts_of(kind)[0])
        self._on_change = on_change
        self._wanted: tuple[str, ...] = ()
        self._is_alone = False
        self._is_named = threading.Event()
        self._tried: set[str] = set()
        self._error = ""
        self._reported = ReleaseLoad()

    @property
    def functions(self) -> tuple[bytes, ...]:
        """The functions that are ready, as in `ReleaseLoad`."""
        return self._reported.functions

    @property
    def is_behind(self) -> bool:
        """Whether `update` may have something to do."""
        return len(self.functions) < len(self._tried) or not self._tried.issuperset(self._wanted)

    def want(self, functions: tuple[str, ...], *, is_alone: bool) -> None:
        """Set the release's functions, and whether it has no ready executor. Any thread may call this."""
        self._wanted, self._is_alone = functions, is_alone
        self._is_named.set()

    def load(self, functions: Functions, unlocked: AbstractContextManager[object]) -> bool:
        """Load the release into this process. Return whether it takes calls."""
        with unlocked:
            self.may_load.wait()
            self._is_named.wait()
        functions.keep_for_good(self._key_of)
        self.update(functions, unlocked)
        return self._reported.phase is not ReleasePhase.BROKEN

    def update(self, functions: Functions, unlocked: AbstractContextManager[object]) -> None:
        """Load the functions that are new, and report which ones are ready."""
        new = [name for name in self._wanted if name not in self._tried]
        self._tried.update(new)
        # All functions are loaded first, because their variables would replace what the `setup` assigns.
        loaded = [name for name in new if self._attempt(name, partial(functions.get, name))]
        for name in loaded:
            self._attempt(name, partial(_set_up, functions, name, unlocked))
        ready = [name for name in sorted(self._tried) if functions.is_set_up(name)]
        if ready:
            described = tuple(DeployedFunction(name=name).SerializeToString() for name in ready)
            state = ReleaseLoad(ReleasePhase.READY, described)
        else:
            takes_calls = self._is_alone or self._reported.phase is not ReleasePhase.LOADING
            state = ReleaseLoad(ReleasePhase.FAILED if takes_calls else ReleasePhase.BROKEN, (), self._error)
        if state != self._reported:
            self._reported = state
            self._on_change(state)

    def _attempt(self, function: str, action: Callable[[], object]) -> bool:
        try:
            action()
        except BaseException as error:  # it is the user's code
            kind = kind_of(error)
            logger.warning("setup failed", extra=fields(function=function, error=kind, at=place_of(error)))
            self._error = f"its setup raised {kind}"
            return False
        return True


def _set_up(functions: Functions, name: str, unlocked: AbstractContextManager[object]) -> None:
    if (served := served_of(functions.get(name))) is not None:
        with unlocked:
            served.set_up()
