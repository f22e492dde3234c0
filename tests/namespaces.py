"""Namespaces in which a test may mount disks and set up networks."""

from __future__ import annotations

import os
from typing import Final

UNSHARE: Final = ("unshare",) if os.geteuid() == 0 else ("unshare", "--map-root-user")
"""Root needs no user namespace. In one, it could not enter a clone in another user's home folder."""
