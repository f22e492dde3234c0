"""The kinds of executors in messages.

Original programs know two. The settings may add others, and each release of an app is one.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import internal_pb2

CPU: Final = "cpu"
GPU: Final = "gpu"
BUILT_IN: Final = (CPU, GPU)
_RELEASE_MARK: Final = "@"
"""Marks the kind of a release. The settings do not allow this character in the name of a kind."""


def of_release(app: str, number: int) -> str:
    return f"{app}{_RELEASE_MARK}{number}"


def is_release(kind: str) -> bool:
    return _RELEASE_MARK in kind


def of_function(function: cb.Dag.FunctionReference) -> str:
    return function.kind or (GPU if function.gpu else CPU)


def of_status(status: internal_pb2.ThreadStatus) -> str:
    return status.kind or (GPU if status.type else CPU)


def label(kind: str) -> str:
    """Return a kind as `ray-sched status` shows it."""
    return kind.upper() if kind in BUILT_IN else kind


def noun(kind: str) -> str:
    """Return what errors call an executor of this kind."""
    return {CPU: "executor", GPU: "GPU executor"}.get(kind, f"executor of the kind {kind!r}")


def unknown(kind: str, known: Iterable[str]) -> str:
    """Return why a kind is refused."""
    return (
        f"there is no kind of executor {kind[:100]!r}: use one of {', '.join(known)}, or add it to "
        "executor.kinds in the group's settings"
    )
