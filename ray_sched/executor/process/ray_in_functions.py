"""Lets functions use Ray without `ray.init`, although their process is no worker of Ray.

The process connects as a driver when it imports Ray. Its first use would be too late: an actor handle in an
argument cannot be unpickled without a connection.
"""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any

logger = logging.getLogger(__name__)


class _RayFinder:
    """A finder of Python's import system. It finds Ray as Python would, and adds the connection."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def find_spec(self, name: str, path: Sequence[str] | None, target: Any = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "ray" and os.getpid() == self._pid else None
        if spec is None or spec.loader is None:
            return None
        execute = spec.loader.exec_module

        def execute_and_connect(ray: Any) -> None:
            execute(ray)
            _connect(ray)

        spec.loader.exec_module = execute_and_connect  # type: ignore[method-assign, assignment]
        return spec


def connect_at_import() -> None:
    """Connect to the cluster in `RAY_ADDRESS` when this process imports Ray."""
    sys.meta_path.insert(0, _RayFinder())


def _connect(ray: Any) -> None:
    on_sigterm = signal.getsignal(signal.SIGTERM)
    try:
        ray.init(logging_level=logging.ERROR, log_to_driver=False)
    except Exception as error:  # the function may not need Ray. Otherwise its first use tries again.
        logger.warning("a function has imported Ray, and cannot connect to its cluster: %s", error)
    if threading.current_thread() is threading.main_thread():  # Ray's handler would end the process
        signal.signal(signal.SIGTERM, on_sigterm)
