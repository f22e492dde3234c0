"""The names of executor kinds, as they appear in messages.

Cloudburst knows only `cpu` and `gpu`. The settings may add kinds, and each release is a kind, too. That of an
app's release has the app's name and the release's number, as in `shop@3`.

A *nameless release* runs functions with `setup` outside apps. Its kind consists of its id and a configured
kind, as in `predict~5d41402abc4b@gpu`.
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
_NAMELESS_MARK: Final = "~"
"""Marks the id of a nameless release. The name of an app cannot have this character."""


def of_release(app: str, number: int) -> str:
    return f"{app}{_RELEASE_MARK}{number}"


def app_of(release: str) -> str:
    """Return the app whose release has this kind."""
    return release.partition(_RELEASE_MARK)[0]


def is_release(kind: str) -> bool:
    return _RELEASE_MARK in kind


def of_nameless(release: str, kind: str) -> str:
    return f"{release}{_RELEASE_MARK}{kind}"


def is_nameless(kind: str) -> bool:
    return _NAMELESS_MARK in kind and _RELEASE_MARK in kind


def parts_of(nameless: str) -> tuple[str, str]:
    """Split the kind of a nameless release into the release's id and the configured kind."""
    release, _, kind = nameless.partition(_RELEASE_MARK)
    return release, kind


def without_nameless(kind: str) -> str:
    """Return the configured kind on which a nameless release runs. Return any other kind unchanged."""
    return parts_of(kind)[1] if is_nameless(kind) else kind


def of_function(function: cb.Dag.FunctionReference) -> str:
    return function.kind or (GPU if function.gpu else CPU)


def of_status(status: internal_pb2.ThreadStatus) -> str:
    return status.kind or (GPU if status.type else CPU)


def label(kind: str) -> str:
    """Return a kind as `ray-sched status` shows it."""
    return kind.upper() if kind in BUILT_IN else kind


def noun(kind: str) -> str:
    """Return what errors call an executor of this kind."""
    kind = without_nameless(kind)
    return {CPU: "executor", GPU: "GPU executor"}.get(kind, f"executor of the kind {kind!r}")


def unknown(kind: str, known: Iterable[str]) -> str:
    """Return why a kind is refused."""
    return (
        f"unknown executor kind {kind[:100]!r}: use one of {', '.join(known)}, or add it to executor.kinds "
        "in the group's settings"
    )
