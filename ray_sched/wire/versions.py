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
        """Return this process's versions of Python and ray_sched.

        Raises PackageNotFoundError if ray_sched is on the path without being installed.
        """
        return cls(PYTHON, ray_sched.__version__)

    @classmethod
    def parse(cls, text: str) -> Versions | None:
        """Parse the versions in a connect reply. Return None if the group does not name them."""
        parts = text.split(" ")
        return cls(*parts[:2]) if len(parts) > 1 else None  # later versions may add more

    def __str__(self) -> str:
        return " ".join(self)
