"""A function's parameters and their types, as its callers see them.

Callers do not pass the `library` parameter, and they pass single items where a batch function takes lists.
Annotations may be strings, but a function of a script is sent without the variables that only its annotations
name. `names_in` finds these.
"""

from __future__ import annotations

import ast
import contextlib
import dataclasses
import functools
import inspect
import sys
import types
import typing
from collections import abc
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from ray_sched.runtime.served import Served, is_generator_function
from ray_sched.serialization.lazy_annotations import read_signature

EMPTY: Final = inspect.Parameter.empty
UNIONS: Final = (typing.Union, types.UnionType)
_OF_GENERATORS: Final = (
    abc.Iterable, abc.Iterator, abc.Generator, abc.AsyncIterable, abc.AsyncIterator, abc.AsyncGenerator,
)  # fmt: skip
_OF_FIELDS: Final = ("title", "description", "examples", "json_schema_extra", "discriminator")


class _Written(NamedTuple):
    """The user's own function, unwrapped from the one that executors call."""

    function: Callable[..., Any]
    left_out: int
    """How many of its first parameters get no argument of the caller."""
    takes_batches: bool = False


def _written(function: Any) -> _Written:
    if isinstance(function, tuple):
        return _Written(function[0].run, 2)
    if not (getattr(function, "is_plain", False) and hasattr(function, "function")):
        return _Written(function, 1)
    if isinstance(served := function.function, Served):
        return _Written(served.__wrapped__, 0, bool(served.settings.batch_size))
    return _Written(function.function, 0)


def doc_of(function: Any) -> str:
    """Return the docstring of what executors call."""
    written = _written(function).function
    return (inspect.getdoc(written) or "") if inspect.isroutine(written) else ""


def callers_signature(
    function: Any, names: Mapping[str, Any], takes_batches: bool = False
) -> inspect.Signature | None:
    """Return the signature of what executors call, or of a tuple `(cls, args)`; None if it has none.

    `names` are those from `names_in`. An annotation stays a string if it names something unknown.
    """
    written = _written(function)
    try:
        signature = read_signature(written.function)
    except Exception:  # some callables have none
        return None
    variables = {**_variables_of(written.function), **names}

    def type_of(annotation: Any) -> Any:
        found = _evaluated(annotation, variables)
        return _item_of_batch(found) if takes_batches or written.takes_batches else found

    parameters = [_with_type(each, type_of(each.annotation)) for each in signature.parameters.values()]
    if parameters and parameters[0].kind != inspect.Parameter.VAR_POSITIONAL:
        parameters = parameters[written.left_out :]
    return signature.replace(parameters=parameters, return_annotation=type_of(signature.return_annotation))


def decorators_parameters(function: Any) -> list[str]:
    """Return the names of the arguments that a decorator takes. `functools.wraps` hides them."""
    written = _written(function)
    if not hasattr(written.function, "__wrapped__"):
        return []
    try:
        parameters = [*read_signature(written.function, follow_wrapped=False).parameters.values()]
    except Exception:  # some callables have none
        return []
    positional = [each.name for each in parameters if each.kind == each.POSITIONAL_OR_KEYWORD]
    keyword_only = [each.name for each in parameters if each.kind == each.KEYWORD_ONLY]
    return positional[written.left_out :] + keyword_only


def field_of(parameter: inspect.Parameter) -> Any:
    """Return a parameter's default if that is a `pydantic.Field(...)`, else None."""
    fields = sys.modules.get("pydantic.fields")
    return parameter.default if fields and isinstance(parameter.default, fields.FieldInfo) else None


def _with_type(parameter: inspect.Parameter, annotation: Any) -> inspect.Parameter:
    """Return a parameter with an annotation. The constraints and texts of its `Field` are added to that."""
    if (field := field_of(parameter)) is not None:
        described = sys.modules["pydantic.fields"].Field(
            **{name: getattr(field, name) for name in _OF_FIELDS}
        )
        annotation = typing.Annotated[
            (annotation if is_known(annotation) else Any, *field.metadata, described)
        ]
    return parameter.replace(annotation=annotation)


def is_generator(function: Any) -> bool:
    """Return whether what executors call was written with `yield`."""
    return is_generator_function(_written(function).function)


def alternatives_of(annotation: Any) -> list[Any]:
    """Return the members of a union without their `Annotated`. Another type is its only member."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return alternatives_of(arguments[0])
    return (
        [each for member in arguments for each in alternatives_of(member)]
        if origin in UNIONS
        else [annotation]
    )


def is_known(annotation: Any) -> bool:
    """Return whether an annotation from `callers_signature` says anything."""
    return annotation is not EMPTY and annotation is not Any and not isinstance(annotation, str)


def item_of_generator(annotation: Any) -> Any:
    """Return the type of a generator's items; `EMPTY` for the annotation of another result."""
    if (typing.get_origin(annotation) or annotation) not in _OF_GENERATORS:
        return EMPTY
    return next(iter(typing.get_args(annotation)), Any)


def result_of(signature: inspect.Signature) -> Any:
    """Return the type of a whole result. That of a generator is a list."""
    item = item_of_generator(signature.return_annotation)
    return signature.return_annotation if item is EMPTY else types.GenericAlias(list, item)


def _item_of_batch(annotation: Any) -> Any:
    """Return the type of a list's items, without the exceptions that stand for failed ones."""
    if typing.get_origin(annotation) not in (list, abc.Sequence) or not typing.get_args(annotation):
        return EMPTY
    item = typing.get_args(annotation)[0]
    if typing.get_origin(item) not in UNIONS:
        return item
    results = [each for each in typing.get_args(item) if BaseException not in getattr(each, "__mro__", ())]
    return typing.Union[tuple(results)] if results else item  # noqa: UP007  # their number varies


# --- annotations that are strings ---


def _evaluated(annotation: Any, variables: dict[str, Any]) -> Any:
    holder = types.SimpleNamespace(__annotations__={"type": annotation})
    try:
        # With other locals than globals, `typing` does not reuse what a string has meant elsewhere.
        found = typing.get_type_hints(holder, variables, {}, include_extras=True)["type"]
    except Exception:  # it may name what exists for type checkers only
        return annotation
    return None if found is types.NoneType else found


def _variables_of(function: Any) -> dict[str, Any]:
    """Return the variables that a function's annotations can name."""
    while isinstance(function := inspect.unwrap(function), functools.partial):
        function = function.func
    if not inspect.isroutine(function):
        is_class = isinstance(function, type)
        function = inspect.getattr_static(function, "__init__" if is_class else "__call__", None)
    variables = dict(getattr(function, "__globals__", {}))
    if isinstance(function, types.FunctionType):
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            with contextlib.suppress(ValueError):  # it has no value yet
                variables[name] = cell.cell_contents
    return variables


def names_in(function: Any) -> dict[str, Any]:
    """Return the variables that a function's string annotations name.

    This includes the annotations of the classes in them that executors cannot import.
    """
    written, found, seen = _written(function).function, dict[str, Any](), dict[int | str, Any]()
    try:
        signature = read_signature(written)
    except Exception:
        return found
    variables = _variables_of(written)
    left = [signature.return_annotation, *(each.annotation for each in signature.parameters.values())]
    while left:
        annotation = left.pop()
        if (key := annotation if isinstance(annotation, str) else id(annotation)) not in seen:
            seen[key] = annotation
            with contextlib.suppress(Exception):  # as in `_evaluated`
                left += _parts_of(annotation, variables, found)
    return found


def _parts_of(annotation: Any, variables: dict[str, Any], found: dict[str, Any]) -> Sequence[Any]:
    """Return the annotations within one. Add the variables that it names to `found`."""
    if isinstance(text := getattr(annotation, "__forward_arg__", annotation), str):
        names = {node.id for node in ast.walk(ast.parse(text, mode="eval")) if isinstance(node, ast.Name)}
        evaluated = eval(text, variables)
        found |= {name: variables[name] for name in names if name in variables}
        return [evaluated]
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (typing.Literal, typing.Annotated):  # their strings are values
        return arguments[:1] if origin is typing.Annotated else []
    if origin is not None or not _is_sent_with_fields(annotation):
        return [origin, *arguments]
    for name, value in getattr(sys.modules.get(annotation.__module__), "__dict__", {}).items():
        variables.setdefault(name, value)
    return [each for base in annotation.__mro__ for each in inspect.get_annotations(base).values()]


def _is_sent_with_fields(cls: Any) -> bool:
    if not isinstance(cls, type) or not (dataclasses.is_dataclass(cls) or issubclass(cls, (dict, tuple))):
        return False
    return cls.__module__ == "__main__" or "<locals>" in cls.__qualname__
