"""The versions of a program and of a group. The group names its own in the reply to a connect request."""

from __future__ import annotations

import sys
from typing import Final, NamedTuple

import ray_sched

PYTHON: Final = "{}.{}".format(*sys.version_info)
ONLY_NATIVE: Final = "only-ours"
"""Follows the versions if the group has no Cloudburst executor, store or management node."""


class Versions(NamedTuple):
    python: str
    """Major and minor: bytecode differs between them."""
    ray_sched: str

    @classmethod
    def here(cls) -> Versions:
        """Raises PackageNotFoundError if the package is only on the path, as it may be for programs."""
        return cls(PYTHON, ray_sched.__version__)

    @classmethod
    def parse(cls, text: str) -> Versions | None:
        """Return None for a group that does not name its versions."""
        parts = text.split(" ")
        return cls(*parts[:2]) if len(parts) > 1 else None  # later versions may add more

    def __str__(self) -> str:
        return " ".join(self)
