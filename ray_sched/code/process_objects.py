"""Objects that are wrong in another process, although they can be pickled.

Random number generators: a function is sent once, with the state of those that it refers to. So each executor
would draw the same numbers from them, and there is a warning. The generators behind `random.random` and
`numpy.random.rand` are not sent: each process has its own.

Ray's object references: only Ray can send them. Elsewhere, `ray.get` would wait for ever.

A script's `globals()` and module, and `__subclasses__()`: on an executor they have only what the code names.

A remote function of which only the name is sent: it does not see what its caller assigns.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from typing import Any, Final, NoReturn

from ray_sched.code.byte_code import uses_of
from ray_sched.code.captured import Captured
from ray_sched.runtime import program_warnings
from ray_sched.runtime.remote_errors import PACKAGE_FOLDER
from ray_sched.serialization.pickler import Pickler
from ray_sched.serialization.pickling import is_named, is_script, made_by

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


def warn(function: str, captured: Captured) -> None:
    """Warn of such objects in a function that this thread has pickled since `watch`."""
    for problem in _problems(captured):
        frame, level = sys._getframe(), 1
        while frame.f_code.co_filename.startswith(PACKAGE_FOLDER) and frame.f_back is not None:
            frame, level = frame.f_back, level + 1
        program_warnings.warn(f"function {function!r} {problem}", stacklevel=level)


def _problems(captured: Captured) -> Iterator[str]:
    if _sent.generator:
        yield (
            f"refers to a random number generator ({_sent.generator}), so each executor draws the same "
            "numbers: create the generator in the function, from a seed that is an argument"
        )
    yield from _missed_assignments(captured)
    own = [each for each in captured.functions if is_script(each.__globals__) and each not in made_by]
    of_script = [uses_of(each.__code__) for each in own]
    if any(uses.finds_own_module or "__main__" in dict(uses.imports) for uses in of_script):
        yield "looks into the module __main__, which lacks the script's variables: use them by their names"
    if any("globals" in uses.global_paths for uses in of_script):
        yield "calls globals(), which has only the script's variables that it names: move it into a module"
    if captured.lists_subclasses:
        for base in captured.classes:
            subclasses: list[type] = type.__subclasses__(base)
            for cls in subclasses:
                is_imported_with_base = cls.__module__ == base.__module__ != "__main__"
                if not captured.has(cls) and not is_imported_with_base and is_named(cls):
                    yield f"calls __subclasses__(), which may lack {cls.__name__}: use a list of classes"
                    return


def _missed_assignments(captured: Captured) -> Iterator[str]:
    for remote in [each for each in captured.remote if each.is_sent_by_name]:
        if assigning := [each for each in captured.functions if uses_of(each.__code__).assigned]:
            called = Captured(remote.function)
            names = {name for f in assigning if not called.has(f) for name in uses_of(f.__code__).assigned}
            for name in sorted(names.intersection(name for _, name in called.assigned)):
                yield f"assigns {name!r}, but {remote!r} has the program's value: pass it as an argument"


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
