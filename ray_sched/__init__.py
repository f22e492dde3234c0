"""Run Python functions, and graphs of functions, on a cluster.

    import ray_sched

    with ray_sched.start() as client:
        assert client.submit(pow, 2, 10).result() == 1024

`import ray_sched` loads neither Ray nor ZeroMQ: most names are imported when they are first used.
"""

from __future__ import annotations

import importlib
import sys
from typing import TYPE_CHECKING, Any

from ray_sched.code.import_log import ImportLog as _ImportLog
from ray_sched.errors import *  # noqa: F403
from ray_sched.serialization.moved import FormerNames as _FormerNames

sys.meta_path[:0] = _FormerNames(), _ImportLog()

if TYPE_CHECKING:
    from ray_sched.client.client import Client as Client
    from ray_sched.client.connecting import connect as connect
    from ray_sched.client.decorator import function as function
    from ray_sched.client.functions import RemoteFunction as RemoteFunction
    from ray_sched.client.future import Future as Future
    from ray_sched.client.jobs import Failures as Failures
    from ray_sched.client.jobs import Job as Job
    from ray_sched.client.jobs import Schedule as Schedule
    from ray_sched.client.periodic import Periodic as Periodic
    from ray_sched.client.request_builders import Continuation as Continuation
    from ray_sched.client.request_builders import DagFunction as DagFunction
    from ray_sched.client.streams import Stream as Stream
    from ray_sched.client.uploads.deployments import Release as Release
    from ray_sched.cluster.launch.own_group import start as start
    from ray_sched.cluster.lookup import get_scheduler as get_scheduler
    from ray_sched.config import Config as Config
    from ray_sched.runtime.current_call import CurrentCall as CurrentCall
    from ray_sched.runtime.current_call import Progress as Progress
    from ray_sched.runtime.current_call import current_call as current_call
    from ray_sched.runtime.nesting import library as library
    from ray_sched.serialization.reference import CloudburstReference as CloudburstReference

    __version__: str
else:  # type checkers would accept any name
    _MODULES = {
        "Client": "client.client",
        "CloudburstReference": "serialization.reference",
        "Config": "config",
        "Continuation": "client.request_builders",
        "CurrentCall": "runtime.current_call",
        "DagFunction": "client.request_builders",
        "Future": "client.future",
        "Failures": "client.jobs",
        "Job": "client.jobs",
        "Periodic": "client.periodic",
        "Progress": "runtime.current_call",
        "Release": "client.uploads.deployments",
        "RemoteFunction": "client.functions",
        "Schedule": "client.jobs",
        "connect": "client.connecting",
        "current_call": "runtime.current_call",
        "function": "client.decorator",
        "get_scheduler": "cluster.lookup",
        "library": "runtime.nesting",
        "start": "cluster.launch.own_group",
        "Stream": "client.streams",
    }

    _HINTS = {
        "init": "client = ray_sched.start() starts a group, and ray_sched.connect() connects to one",
        "remote": "use the decorator @ray_sched.function, or client.submit(function, ...)",
        "task": "use the decorator @ray_sched.function",
        "get": "future.result() returns the result of a call",
        "put": "client.share(value) uploads a value once for many calls",
    }
    """Hints for names that other libraries have."""

    def __getattr__(name: str) -> Any:
        if name == "__version__":
            from importlib.metadata import version

            value: Any = version("ray-sched")
        elif name in _MODULES:
            value = getattr(importlib.import_module(f"ray_sched.{_MODULES[name]}"), name)
        else:
            hint = f": {_HINTS[name]}" if name in _HINTS else ""
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}{hint}")
        globals()[name] = value
        return value

    def __dir__() -> list[str]:
        return sorted({*globals(), *_MODULES})
