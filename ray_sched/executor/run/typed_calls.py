"""Checks and converts the arguments and the result of an HTTP call, by its function's annotations.

Only what the request has sent is converted. Results of other functions in a DAG are Python objects already.
"""

from __future__ import annotations

import functools
import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar

from ray_sched.errors import BadMessageError
from ray_sched.executor.run.invocation import Arguments, BadArgumentsError, Failed, Prepared
from ray_sched.serialization.values import data_url_of, is_sent_as_bytes, to_json_value
from ray_sched.signatures.annotations import (
    EMPTY,
    callers_signature,
    field_of,
    is_known,
    item_of_generator,
    result_of,
)
from ray_sched.wire import cloudburst_pb2 as cb

if TYPE_CHECKING:
    from ray_sched.signatures.json_types import ResultType

logger = logging.getLogger(__name__)

_FROM_HTTP: Final = (cb.JSON, cb.BYTES, cb.FORM)
_MAX_WRONG_ARGUMENTS: Final = 20
_MAX_SHAPES: Final = 100
_TOO_MANY: Final = (
    "too many small values would need too much memory as objects: accept an array, or send a file"
)
T = TypeVar("T")


def types_of(function: Any, names: Mapping[str, Any], takes_batches: bool) -> FunctionTypes | None:
    """Return a function's types; None if it has no annotations. For the arguments see `callers_signature`."""
    signature = callers_signature(function, names, takes_batches)
    if signature is None:
        return None
    annotations = [signature.return_annotation, *(each.annotation for each in signature.parameters.values())]
    return FunctionTypes(signature, names) if any(map(is_known, annotations)) else None


class GeneratorTypes:
    """Converts the items of a generator, in the same way for a stream and for the list of all."""

    def __init__(self, item: ResultType | None = None) -> None:
        self._item = item

    def item(self, item: Any) -> Any:
        """Return one item for `to_json_value`. Raises BadMessageError."""
        return _written(self._item, "item", item)

    def result(self, items: Any) -> Any:
        """Return the list of all items for `to_json_value`. Raises BadMessageError."""
        return [_within_json(self.item(each)) for each in items]


def _within_json(item: Any) -> Any:
    value = to_json_value(item) if is_sent_as_bytes(item) else None
    return item if value is None or value.type != cb.BYTES else data_url_of(value.body).decode()


class FunctionTypes:
    """The types of a function's parameters and result. All methods may run user code, such as validators."""

    def __init__(self, signature: inspect.Signature, names: Mapping[str, Any]) -> None:
        from ray_sched.signatures.json_types import argument_type, result_type

        self._signature = signature
        self._parameters = {
            name: _usable(argument_type, each.annotation, names)
            for name, each in signature.parameters.items()
        }
        self._has_fields = any(field_of(each) is not None for each in signature.parameters.values())
        self._result = _usable(result_type, result_of(signature), names)
        item = item_of_generator(signature.return_annotation)
        self.of_generator = GeneratorTypes(_usable(result_type, item, names))
        self._returns_items = item is not EMPTY
        self._places_of = functools.lru_cache(_MAX_SHAPES)(functools.partial(_bound, signature))

    def arguments(
        self,
        prepared: Arguments,
        values: Sequence[cb.Value],
        stored: Mapping[str, bytes],
    ) -> Prepared:
        """Return the arguments of a call with their types. `values` are the first ones as they were sent.

        `stored` has the JSON of those that came from the store, by their `Value.shared`.
        """
        try:
            arguments, keywords = self._converted([*prepared[0]], [*prepared[1]], values, stored)
            return self._with_defaults(arguments, keywords) if self._has_fields else (arguments, keywords)
        except BaseException as error:
            return Failed(error)

    def _converted(
        self,
        arguments: list[Any],
        keywords: list[str],
        values: Sequence[cb.Value],
        stored: Mapping[str, bytes],
    ) -> tuple[list[Any], list[str]]:
        problems: list[str] = []
        left_empty = []
        for place, name, parameter in self._places_of(len(arguments), tuple(keywords)):
            known = self._parameters[parameter.name]
            if known is None or place >= len(values) or values[place].type not in _FROM_HTTP:
                continue
            value, given = values[place], arguments[place]
            if given is None and _default_of(parameter) is None:  # as in `limit: int = None`
                continue
            body = value.body or stored.get(value.shared, b"")
            if value.type == cb.JSON and not known.fits(body, given):
                raise BadArgumentsError(f"{name}: {_TOO_MANY}")
            try:
                if value.type == cb.JSON:
                    arguments[place] = known.read(name, body, given)
                else:
                    arguments[place] = known.read_fields(name, given if type(given) is list else [given])
            except known.Error as error:
                # Browsers also send the fields that nobody has filled in.
                if value.type == cb.FORM and given == "":
                    left_empty.append(place)
                    continue
                problems.append(str(error))
                if len(problems) == _MAX_WRONG_ARGUMENTS:
                    break
        if problems:
            raise BadArgumentsError("; ".join(problems))
        for place in sorted(left_empty, reverse=True):
            del keywords[place - len(arguments)], arguments[place]
        return arguments, keywords

    def _with_defaults(self, arguments: list[Any], keywords: list[str]) -> tuple[list[Any], list[str]]:
        """Add the defaults that are written as `Field(...)`. Python would pass the `Field` itself."""
        positional = len(arguments) - len(keywords)
        for place, (name, parameter) in enumerate(self._signature.parameters.items()):
            is_by_position = parameter.kind == parameter.POSITIONAL_ONLY
            is_given = place < positional and parameter.kind != parameter.KEYWORD_ONLY
            if is_given or (name in keywords and not is_by_position) or parameter.default is EMPTY:
                continue
            field = field_of(parameter)
            if field is not None and field.is_required():
                raise BadArgumentsError(f"missing a required argument: {name!r}")
            default = parameter.default if field is None else field.get_default(call_default_factory=True)
            if field is not None and field.validate_default and (known := self._parameters[name]):
                default = known.check(name, default)
            if is_by_position and place == positional:
                arguments.insert(place, default)
                positional += 1
            elif field is not None and not is_by_position:
                arguments.append(default)
                keywords.append(name)
        return arguments, keywords

    def result(self, result: Any) -> Any:
        """Return a whole result for `to_json_value`. Raises BadMessageError."""
        if self._returns_items and type(result) is list:
            return self.of_generator.result(result)
        return _written(self._result, "result", result)


def _default_of(parameter: inspect.Parameter) -> Any:
    return (field_of(parameter) or parameter).default


def _written(known: ResultType | None, name: str, value: Any) -> Any:
    if known is None or is_sent_as_bytes(value):
        return value
    try:
        return known.write(name, value)
    except known.Error as error:
        raise BadMessageError(f"the function's {name} does not match its annotation: {error}") from None


def _usable(type_of: Callable[[Any, Any], T], annotation: Any, names: Mapping[str, Any]) -> T | None:
    try:
        return type_of(annotation, names)
    except Exception as error:
        logger.warning("HTTP calls are not validated against %.200r: %.500s", annotation, error)
        return None


def _bound(
    signature: inspect.Signature, count: int, keywords: Sequence[str]
) -> list[tuple[int, str, inspect.Parameter]]:
    """Return for each argument of a call its place, its name for errors, and its parameter."""
    positional = count - len(keywords)
    named = {name: positional + offset for offset, name in enumerate(keywords)}
    try:
        bound = signature.bind(*range(positional), **named)
    except TypeError:
        # Either the call fails, or a decorator adds arguments. Then only names say which is which.
        known = signature.parameters
        return [(place, name, known[name]) for name, place in named.items() if name in known]
    places = []
    for name, given in bound.arguments.items():
        parameter = signature.parameters[name]
        if parameter.kind == parameter.VAR_POSITIONAL:
            places += [(place, f"{name}[{offset}]", parameter) for offset, place in enumerate(given)]
        elif parameter.kind == parameter.VAR_KEYWORD:
            places += [(place, keyword[:100], parameter) for keyword, place in given.items()]
        else:
            places.append((given, name, parameter))
    return places
