"""The message that registers a function: its code, and what the code needs.

A function that uses the program's variables or modules is there twice. `Value.named` refers to these: see
`variables.py` and `sources.py`. `Value.body` contains them, as far as they can be pickled: for Cloudburst
executors, and for executors on which the modules cannot be imported.
"""

from __future__ import annotations

import contextlib
import inspect
import operator
import pickle
from collections.abc import Mapping
from types import FunctionType
from typing import Any, Final

from ray_sched.code import definitions, process_objects, sources
from ray_sched.code.bindings import parts_of
from ray_sched.code.byte_code import uses_of
from ray_sched.code.captured import CACHED, Captured
from ray_sched.code.changed_code import with_changed_code
from ray_sched.code.contents import ChangeCounts
from ray_sched.code.identities import is_definition
from ray_sched.code.large_variables import LARGE_BYTES, Piece, Pieces
from ray_sched.code.source_lines import lines_of
from ray_sched.code.surroundings import ProcessSurroundings, log_levels, own_process_key
from ray_sched.code.variables import VersionPickler
from ray_sched.core.catalog.registry import FUNCTIONS, PROGRAM, RUN
from ray_sched.errors import InvalidArgumentError, InvalidDagError, OtherPythonError
from ray_sched.runtime import needs
from ray_sched.runtime.placeholders import using
from ray_sched.runtime.served import Served
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.values import PROTOCOL
from ray_sched.signatures.annotations import names_in
from ray_sched.signatures.signature import signature_of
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
    code: definitions.ReachedCode = frozenset(),
    changes: ChangeCounts | None = None,
    met: list[Any] | None = None,
) -> cb.Function:
    """Return the message that registers a function, or a class as `(cls, args)`.

    `captured` is what the function refers to, if that is known. Large variables are added to `large` instead
    of the message, if that is given. `annotated` is the function from which this one has its signature.
    `surroundings` is as in `Value`. `code` is what the arguments of its calls need; `captured` includes it.
    `met` gets the `pickling.met_code` of its pickle. Raises InvalidArgumentError.
    """
    check_name("a function", name)
    body = _checked(function, name)
    captured = captured or definitions.captured_with(body, code)
    sources.need(captured.imports)
    captured = with_changed_code(captured)
    program = sources.current()
    changes = changes or ChangeCounts(captured)
    process_objects.watch()
    try:
        with using(pickling.met_code, met), needs.collecting() as needed:
            value = _pickled(body, name, captured, large, code, changes)
        names = {} if expires else names_in(annotated or body)
        signature = "" if expires else signature_of(body, names, own_process_key(surroundings))
        value.annotation_names.update(_pickles_of(names))
    except (OtherPythonError, InvalidDagError):  # the second comes from a placeholder of a DAG
        raise
    except Exception as error:
        raise InvalidArgumentError(
            f"function {name!r} cannot be pickled: {type(error).__name__}: {error}"
        ) from error
    finally:
        changes.free_walks()
    value.setup = _setup_by_name(body)
    value.lines.extend(lines_of(captured.functions))
    has_initializer = bool(surroundings and ProcessSurroundings.parse(surroundings).initializer)
    if captured.may_keep_state or program.has_modules or value.HasField("mirror") or has_initializer:
        # A function with `setup` does not load its model again because the script has edited other code.
        run = sources.namespace().partition(".")[0] if _keeps_state(body) else sources.namespace()
        value.variables.add(name=RUN, value=run.encode())
    value.surroundings = surroundings
    value.log_levels.update(log_levels())
    message = cb.Function(name=name, signature=signature, expires=expires)
    if len(program.archive) <= MAX_WITHIN:
        value.sources = program.archive
    else:
        value.program = message.program = PROGRAM + program.digest
    value.needs.extend(sorted({*needed, *(FUNCTIONS + piece.name for piece in large or ())}))
    for key, keeper in needed.items():
        needs.note(key, keeper)
    body = value.SerializeToString(deterministic=True)
    if len(body) > MAX_FUNCTION_BYTES:
        raise InvalidArgumentError(
            f"function {name!r} and the objects that it refers to take "
            f"{len(body) / 1e6:,.0f} MB: pass large objects as arguments, or upload them with client.share"
        )
    process_objects.warn(name, captured)
    message.body = body
    return message


def _pickled(
    body: Any, name: str, captured: Captured, large: list[Piece] | None, code: definitions.ReachedCode,
    changes: ChangeCounts,
) -> cb.Value:  # fmt: skip
    """Return a version: a function with further code and all variables. Raises what pickling them raises."""
    parts = definitions.parts_for(code) if code else {}
    root, may_split = _with_parts(body, parts), large is not None
    if not _has_bindings(captured):
        return _in_one_pickle(root, name, captured, large)
    version = VersionPickler(captured, changes, may_split=may_split)
    value = version.pickle(root, keeps_state=_keeps_state(body), has_arguments=bool(parts.get("arguments")))
    is_small = value.ByteSize() <= MAX_TWICE and not version.pieces
    if not (is_small or may_split or version.needs_modules or value.variables):
        return _in_one_pickle(root, name, captured, None)  # Cloudburst executors may have to load it
    value.mirror.is_alone = _keeps_state(body)
    value.mirror.is_from_executor = sources.given is not None
    value.mirror.only_reads = _only_reads(captured)
    return _completed(value, root, name, version.pieces, large, is_small=is_small)


def _has_bindings(captured: Captured) -> bool:
    """Return whether a function reaches anything of the program that could outlast a call."""
    if captured.namespaces or captured.owners or captured.classes or captured.caches or captured.checksums:
        return True
    return any(is_definition(each) and parts_of(each) for each in captured.functions)


def _only_reads(captured: Captured) -> bool:
    """Return whether a function's code shows no sign of keeping anything for later calls."""
    uses = [uses_of(each.__code__) for each in captured.functions]
    may_mutate = not captured.is_constant and any(each.may_mutate for each in uses)
    return not (captured.caches or may_mutate or any(each.assigned for each in uses))


def _keeps_state(body: Any) -> bool:
    """Return whether a function is a class, or has a `setup`."""
    served = getattr(body, "function", None)
    return isinstance(body, tuple) or (isinstance(served, Served) and served.setup is not None)


def _in_one_pickle(root: Any, name: str, captured: Captured, large: list[Piece] | None) -> cb.Value:
    """Return a version that loads into a namespace of its own."""
    pieces: list[Piece] = []
    file = None if large is None else Pieces(pieces)
    has_array = captured.largest_buffer_bytes >= LARGE_BYTES  # only protocol 5 does not copy it
    on_buffer = file.on_buffer if file and has_array else None
    pickler = pickling.ByName(5 if on_buffer else PROTOCOL, on_buffer, file)
    pickled = pickler.dumps(root)
    if not (pickler.needs_modules or pieces):
        return cb.Value(body=pickled)
    is_small = len(pickled) <= MAX_TWICE and not pieces
    return _completed(cb.Value(named=pickled), root, name, pieces, large, is_small=is_small)


def _completed(
    value: cb.Value, root: Any, name: str, pieces: list[Piece], large: list[Piece] | None, *, is_small: bool
) -> cb.Value:
    """Add the pieces of a version to `large`. Give a small one a second pickle that contains all its code."""
    unique = {piece.name: piece for piece in pieces}.values()
    value.data_bytes = sum(len(piece.content) for piece in unique)
    if large is not None:
        large += unique
    if is_small and not pickling.executors_python:
        with using(pickling.met_code, None):
            value.body = _with_code(root, name)
    return value


def _with_parts(body: Any, parts: Mapping[str, Any]) -> Any:
    """Return what loads as a function, and gives a native executor the other parts of its version."""
    if not (parts := {key: part for key, part in parts.items() if part}):
        return body
    whole = pickling.optional_function(unpickling.whole, operator.getitem)
    return pickling.PickledCall(whole, {"function": body, **parts}, "function")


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
