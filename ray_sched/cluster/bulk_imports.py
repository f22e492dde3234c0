"""Import hundreds of modules without the cost of garbage collection."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator


@contextlib.contextmanager
def without_collections() -> Iterator[None]:
    """Pause the garbage collector within the block. Imports create many objects, and hardly any garbage.

    Afterwards all objects are in the oldest generation, so that young collections do not scan them.
    """
    if not gc.isenabled() or gc.get_freeze_count():  # the program manages the collector itself
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.unfreeze()
        gc.enable()
