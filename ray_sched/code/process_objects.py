"""Objects that are wrong in another process, although they can be pickled.

Random number generators: a function is sent once, with the state of those that it refers to. So each executor
would draw the same numbers from them, and there is a warning. The generators behind `random.random` and
`numpy.random.rand` are not sent: each process has its own.

Ray's object references: only Ray can send them. Elsewhere, `ray.get` would wait for ever.
"""

from __future__ import annotations

import sys
import threading
from typing import Any, Final, NoReturn

from ray_sched.runtime import program_warnings
from ray_sched.runtime.remote_errors import PACKAGE_FOLDER
from ray_sched.serialization.pickler import Pickler

_GLOBAL: Final = {"random": "_inst", "numpy.random.mtrand": "_rand"}
"""Where modules keep the generator that each process has."""


class _Sent(threading.local):
    generator = ""


_sent: Final = _Sent()


def watch() -> None:
    """Start detecting random generators and Ray references in pickles, for the modules loaded so far."""
    _sent.generator = ""
    reducers = Pickler.dispatch_table
    for (module, name), reduce in _REDUCERS.items():
        kind = getattr(sys.modules.get(module), name, None)
        if kind is not None and kind not in reducers:
            reducers[kind] = reduce


def warn(function: str) -> None:
    """Warn if this thread has pickled a generator since `watch`, as a part of this function."""
    if not _sent.generator:
        return
    frame, level = sys._getframe(), 1
    while frame.f_code.co_filename.startswith(PACKAGE_FOLDER) and frame.f_back is not None:
        frame, level = frame.f_back, level + 1
    program_warnings.warn(
        f"function {function!r} refers to a random number generator ({_sent.generator}), so each executor "
        "draws the same numbers: create the generator in the function, from a seed that is an argument",
        stacklevel=level,
    )


def _reduce_generator(generator: Any) -> Any:
    for module, name in _GLOBAL.items():
        if generator is getattr(sys.modules.get(module), name, None):
            return name
    kind = type(generator)
    _sent.generator = f"{kind.__module__.partition('.')[0]}.{kind.__name__}"
    return generator.__reduce_ex__(4)


def refuse_reference(reference: Any) -> NoReturn:
    raise TypeError("Ray's ObjectRef cannot be sent: return or pass the object itself, or use client.put")


_REDUCERS: Final = {
    ("random", "Random"): _reduce_generator,
    ("numpy.random", "Generator"): _reduce_generator,
    ("numpy.random", "RandomState"): _reduce_generator,
    ("torch", "Generator"): _reduce_generator,
    ("ray", "ObjectRef"): refuse_reference,
}
