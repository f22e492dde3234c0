"""The message that registers a function: its code, and what the code needs.

A function that uses the program's own modules is there twice. `Value.named` refers to these modules, whose
source files executors get (see `code/sources.py`). `Value.body` contains their code, as far as that can be
pickled: for Cloudburst executors, and for executors on which the modules cannot be imported.
"""

from __future__ import annotations

import contextlib
import inspect
import pickle
from collections.abc import Mapping
from types import FunctionType
from typing import Any, Final

from ray_sched import pickling
from ray_sched.code import definitions, process_objects, sources, variables
from ray_sched.code.annotations import names_in
from ray_sched.code.captured import CACHED, Captured
from ray_sched.code.changed_code import with_changed_code
from ray_sched.code.contents import count_assignments
from ray_sched.code.large_variables import LARGE_BYTES, Piece, Pieces
from ray_sched.code.served import Served
from ray_sched.code.signatures import signature_of
from ray_sched.code.source_lines import lines_of
from ray_sched.code.surroundings import log_levels
from ray_sched.core.catalog.registry import LASTING_PROGRAM, PROGRAM, RUN
from ray_sched.errors import InvalidArgumentError, InvalidDagError, OtherPythonError
from ray_sched.serialization.values import PROTOCOL
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import check_name

MAX_FUNCTION_BYTES: Final = 100_000_000
MAX_WITHIN: Final = 4096
"""Smaller archives of source files are in the function itself."""
MAX_TWICE: Final = 1_000_000
"""Larger functions contain the code of the program's modules only if they have to."""
UNAVAILABLE: Final = "ray_sched_unavailable"
"""The name of what Cloudburst executors get if the code of the program's modules cannot be pickled."""


def build_function(
    function: Any,
    name: str,
    captured: Captured | None = None,
    *,
    expires: bool = False,
    large: list[Piece] | None = None,
    annotated: Any = None,
    surroundings: bytes = b"",
) -> cb.Function:
    """Return the message that registers a function, or a class as `(cls, args)`.

    `captured` is what the function refers to, if that is known. Large variables are added to `large` instead
    of the message, if that is given. `annotated` is the function from which this one has its signature.
    `surroundings` is as in `Value`. Raises InvalidArgumentError.
    """
    check_name("a function", name)
    body = _checked(function, name)
    captured = captured or Captured(body)
    sources.need(captured.imports)
    captured = with_changed_code(captured)
    program = sources.current()
    process_objects.watch()
    try:
        value = _pickled(body, name, captured, large)
        names = {} if expires else names_in(annotated or body)
        signature = "" if expires else signature_of(body, names)
        value.annotation_names.update(_pickles_of(names))
    except (OtherPythonError, InvalidDagError):  # the second comes from a placeholder of a DAG
        raise
    except Exception as error:
        raise InvalidArgumentError(
            f"function {name!r} cannot be pickled: {type(error).__name__}: {error}"
        ) from error
    value.setup = _setup_by_name(body)
    value.lines.extend(lines_of(captured.functions))
    if captured.may_keep_state or program.has_modules:  # the next run must not see what this one leaves
        value.variables.add(name=RUN, value=program.run.encode())
        value.run_began = sources.RUN_BEGAN if program.has_modules and sources.given is None else 0.0
    value.surroundings = surroundings
    value.log_levels.update(log_levels())
    message = cb.Function(name=name, signature=signature, expires=expires)
    if len(program.archive) <= MAX_WITHIN:
        value.sources = program.archive
    else:  # a function that stays must not need one that expires
        value.program = message.program = (PROGRAM if expires else LASTING_PROGRAM) + program.digest
    body = value.SerializeToString(deterministic=True)
    if len(body) > MAX_FUNCTION_BYTES:
        raise InvalidArgumentError(
            f"function {name!r} and the objects that it refers to take "
            f"{len(body) / 1e6:,.0f} MB: pass large objects as arguments, or upload them with client.share"
        )
    process_objects.warn(name)
    message.body = body
    return message


def _pickled(body: Any, name: str, captured: Captured, large: list[Piece] | None) -> cb.Value:
    """Return a function with its variables. Raises what pickling them raises."""
    has_array = captured.largest_buffer_bytes >= LARGE_BYTES  # only protocol 5 does not copy it
    file = None if large is None else Pieces(large)
    on_buffer = file.on_buffer if file and has_array else None
    definitions.expire_hashes()
    sent = variables.pickle_variables(captured, large)
    pickler = pickling.ByName(5 if on_buffer else PROTOCOL, on_buffer, file)
    definitions.prepare(pickler, captured, sent)
    code = pickling.with_number(sum(count_assignments(captured).values()), pickler.dumps(body))
    if pickler.needs_modules or sent or large:
        value = cb.Value(named=code, variables=[cb.Variable(name=key, value=sent[key]) for key in sent])
        value.data_bytes = sum(len(piece.content) for piece in large or ())
        if len(code) <= MAX_TWICE and not pickling.executors_python and not large:
            value.body = _with_code(body, name)
    else:
        value = cb.Value(body=code)
    return value


def _pickles_of(names: Mapping[str, Any]) -> dict[str, bytes]:
    """Pickle each variable. One that cannot be pickled is left out, and the function runs without it."""
    pickles = {}
    for name, value in names.items():
        with contextlib.suppress(Exception):
            pickles[name] = pickling.ByName(PROTOCOL).dumps(value)
    return pickles


def _setup_by_name(body: Any) -> bytes:
    """Return the pickle of a function's `setup` if that can be imported."""
    served = getattr(body, "function", None)
    setup = served.setup if isinstance(served, Served) else None
    if isinstance(setup, (FunctionType, CACHED)) and setup.__module__ != "__main__":
        with contextlib.suppress(pickle.PicklingError, AttributeError):
            return pickle.dumps(setup, PROTOCOL)
    return b""


def _checked(function: Any, name: str) -> Any:
    """Validate a function or a `(cls, args)` tuple, and return the form that executors get."""
    if isinstance(function, tuple):
        cls, *rest = function
        if not isinstance(cls, type) or not callable(getattr(cls, "run", None)) or len(rest) > 1:
            raise InvalidArgumentError(
                f"function {name!r}: a tuple must be (class with a `run` method, its arguments)"
            )
        given = rest[0] if rest else ()
        # Cloudburst executors need a tuple here.
        return cls, given if isinstance(given, tuple) else (given,)
    if isinstance(function, type) and callable(getattr(function, "run", None)):
        raise InvalidArgumentError(
            f"function {name!r}: register a class with a `run` method as (class, its arguments)"
        )
    check_callable(function, name)
    if is_async(function) or is_generator(function):
        raise InvalidArgumentError(
            f"function {name!r}: for a generator or an async function, use client.function"
        )
    return function


def check_callable(function: Any, name: str) -> None:
    """Raise InvalidArgumentError if the object is no function."""
    if not callable(function):
        raise InvalidArgumentError(
            f"function {name!r}: a value of type {type(function).__name__} is not callable: pass a function"
        )


def is_async(function: Any) -> bool:
    if isinstance(function, Served):  # it runs a batch to its end
        return not function.settings.batch_size and is_async(function.__wrapped__)
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def is_generator(function: Any) -> bool:
    return inspect.isgeneratorfunction(function.__wrapped__ if isinstance(function, Served) else function)


def _with_code(body: Any, name: str) -> bytes:
    try:
        return pickling.dumps_with_code(body, PROTOCOL)
    except Exception as error:
        reason = f"function {name!r} requires a native executor: its code cannot be pickled: {error}"

    def unavailable(*args: Any, **keywords: Any) -> None:
        raise RuntimeError(reason)

    unavailable.__module__, unavailable.__name__ = "__main__", UNAVAILABLE
    return pickling.dumps_with_code(unavailable, PROTOCOL)
