"""Pickles an error with its class and attributes, and rebuilds it as an `ExecutionError` of that class.

Python's own pickle of an error fails if the constructor takes other arguments than `args`, or if one
attribute cannot be pickled. So an error is sent as its class, its arguments and its attributes.
"""

from __future__ import annotations

import copyreg
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import MemberDescriptorType
from typing import Any, Final

from ray_sched.errors import ExecutionError
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.moved import last_error_pickle
from ray_sched.serialization.values import PROTOCOL, sendable

MAX_BYTES: Final = 10_000_000
"""Larger arguments and attributes are left out."""
MAX_DEPTH: Final = 10
"""Errors that are nested deeper in other errors are pickled in Python's own way."""

Factory = tuple[Callable[..., Any], tuple[Any, ...], Any]
"""What `__reduce__` returns: a function, its arguments, and the state."""


def describe(error: BaseException) -> str:
    """Return an error's message, or its type if there is none. Never raises."""
    try:
        return sendable(str(error)) or type(error).__name__
    except BaseException:
        return type(error).__name__


# --- pickling ---


def pickled(error: BaseException, outer: tuple[int, ...] = ()) -> bytes:
    """Return the bytes for `unpickled`; empty if the error's class cannot be pickled. Never raises.

    `outer` has the ids of the errors that contain this error.
    """
    try:
        if issubclass(type(error), ExecutionError) and _class_of(error) is type(error):
            return _dumps(error)
        kind, args, state, factory = _taken_apart(error)
        inner = _InnerErrors((*outer, id(error)))
        args, state = inner.replaced(args), inner.replaced(state)
        return _dumps_most(error, kind, args, state, factory if factory and _dumps(factory) else None)
    except BaseException:
        return b""


def _class_of(error: BaseException) -> type[BaseException]:
    """Return the class of the error as its function raised it."""
    kind: type[BaseException] = vars(type(error)).get("_raised_as", type(error))
    return kind


def _taken_apart(error: BaseException) -> tuple[Any, tuple[Any, ...], Any, Factory | None]:
    """Return an error's class, arguments, state and factory, from which `_with_type` rebuilds it."""
    kind = _class_of(error)
    try:
        reduce = copyreg.dispatch_table.get(kind)
        if getattr(reduce, "__module__", "") == "tblib.pickling_support":  # Dask sets it for all errors
            reduce = None
        reduced: Any = reduce(error) if reduce else kind.__reduce_ex__(error, PROTOCOL)
        parts: Any = (*reduced, None)[:3]
        make, args, state = parts
        args = tuple(kind if each is type(error) else each for each in args)
    except Exception:
        return kind, error.args, _fields(error) | vars(error), None
    if make is not kind and make is not type(error):
        if getattr(make, "__self__", None) in (kind, type(error)):
            make, args = _call_class_method, (kind, make.__name__, *args)
        return kind, error.args, _fields(error) | vars(error), (make, args, state)
    if kind.__setstate__ is BaseException.__setstate__:
        state = _fields(error) | (state or {})
        if "__notes__" in vars(error):
            state["__notes__"] = vars(error)["__notes__"]
        if args is not error.args and kind.__reduce__ is OSError.__reduce__:  # it adds the file names
            state["args"] = error.args
    return kind, args, state or {}, None


def _fields(error: BaseException) -> dict[str, Any]:
    """Return the attributes that are not in `__dict__`: slots, and fields of built-in errors like `errno`."""
    fields = {}
    for base in type(error).__mro__:
        if base.__name__ in ("BaseException", "BaseExceptionGroup"):  # `args` has the fields of a group
            continue
        is_built_in = base.__module__ == "builtins"
        for name, field in vars(base).items():
            if type(field) is MemberDescriptorType and (base, name) != (AttributeError, "obj"):
                with suppress(AttributeError):  # the slot is empty, or read-only
                    value = field.__get__(error)
                    if value is not None or not is_built_in:
                        field.__set__(error, value)
                        fields[name] = value
    return fields


class _InnerErrors:
    """Replaces the errors in the arguments or attributes of an error, such as the members of a group."""

    def __init__(self, outer: tuple[int, ...]) -> None:
        self._outer = outer

    def replaced(self, value: Any, levels: int = 2) -> Any:
        kind = type(value)
        if issubclass(kind, BaseException) and id(value) not in self._outer and len(self._outer) < MAX_DEPTH:
            return pickling.PickledCall(_inner_error, pickled(value, self._outer), describe(value))
        if levels and kind in (list, tuple):
            return kind(self.replaced(item, levels - 1) for item in value)
        if levels and kind is dict:
            return {key: self.replaced(item, levels - 1) for key, item in value.items()}
        return value


def _dumps_most(error: BaseException, kind: type, args: tuple[Any, ...], state: Any, *rest: Any) -> bytes:
    """Pickle the parts of an error. Leave out the attributes that cannot be pickled, and replace such
    arguments by the message."""
    if body := _dumps((kind, args, state, *rest)):
        return body
    args = args if _dumps(args) else (describe(error),)
    state = {name: value for name, value in state.items() if _dumps(value)} if type(state) is dict else {}
    return _dumps((kind, args, state, *rest)) or _dumps((kind, args, {}, *rest))


def _dumps(obj: object) -> bytes:
    try:
        body = pickling.dumps(obj, PROTOCOL)
    except BaseException:
        return b""
    return body if len(body) <= MAX_BYTES else b""


# --- unpickling ---


def unpickled(body: bytes, *, is_inner: bool = False) -> BaseException | None:
    """Return the error in the bytes from `pickled`; None if this process cannot rebuild it.

    The error is also an ExecutionError, unless it is inside another error or its class allows no subclasses.
    """
    with suppress(Exception):
        parts = unpickling.load(last_error_pickle(body))
        if isinstance(parts, ExecutionError):
            return parts
        if is_inner:
            return _rebuilt(parts[0], *parts)
        # Other errors would end the caller's program or iteration.
        if issubclass(parts[0], Exception) and not issubclass(parts[0], (StopIteration, StopAsyncIteration)):
            return _with_type(*parts)
    return None


def _inner_error(body: bytes, message: str) -> BaseException:
    error = unpickled(body, is_inner=True)
    return ExecutionError(message) if error is None else error


def _with_type(kind: Any, *parts: Any) -> BaseException:
    try:
        return _rebuilt(_with_execution_error(kind), kind, *parts)
    except Exception:  # the class allows no subclasses
        return _rebuilt(kind, kind, *parts)


def _rebuilt(
    target: Any, kind: type[BaseException], args: tuple[Any, ...], state: Any, factory: Factory | None = None
) -> BaseException:
    """Return an error of the class `target`, which is `kind` or a subclass of it."""
    error = None if factory is None else _from_factory(target, kind, factory)
    if error is None:
        error = _constructed(target, args)
    if factory is not None or kind.__reduce__ is BaseException.__reduce__:
        _set_state(error, {"args": args})
    if factory is not None or kind.__setstate__ is BaseException.__setstate__:
        _set_state(error, state)
    elif state:
        error.__setstate__(state)
    return error


def _from_factory(target: Any, kind: type[BaseException], factory: Factory) -> BaseException | None:
    make, args, state = factory
    try:
        error = make(*(target if each is kind else each for each in args))
        if state is not None:
            error.__setstate__(state)
    except Exception:
        return None
    if not isinstance(error, kind):
        return None
    with suppress(TypeError):  # some classes that are written in C do not allow it
        object.__setattr__(error, "__class__", target)
    return error


def _call_class_method(kind: type, name: str, *args: Any) -> Any:
    return getattr(kind, name)(*args)


def _constructed(target: Any, args: tuple[Any, ...]) -> BaseException:
    """Create an error. Skip constructors that take other arguments than they pass to `Exception`."""
    with suppress(Exception):
        if isinstance(error := target(*args), BaseException):
            return error
    for base in target.__mro__:
        with suppress(Exception):
            if isinstance(error := base.__new__(target, *args), BaseException):
                _set_state(error, {"args": args})
                return error
    raise TypeError(f"{target.__name__} cannot be created")


def _set_state(error: BaseException, state: dict[str, Any]) -> None:
    for name, value in state.items():
        with suppress(AttributeError):  # a property without a setter
            object.__setattr__(error, name, value)  # the class may be frozen


@lru_cache(maxsize=1000)
def _with_execution_error(kind: type[Exception]) -> type[Exception]:
    """Return a subclass of both the error's class and ExecutionError."""

    def reduce(error: Exception, protocol: int) -> tuple[Any, ...]:
        parts = _taken_apart(error)
        return _with_type, parts if parts[3] else parts[:3]

    members = {
        "__module__": kind.__module__,
        "__qualname__": kind.__qualname__,
        "__reduce_ex__": reduce,
        "_raised_as": kind,
    }
    return type(kind.__name__, (ExecutionError, kind), members)
