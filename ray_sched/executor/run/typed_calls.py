"""Checks and converts the arguments and the result of an HTTP call, by its function's annotations.

Only what the request has sent is converted. Results of other functions in a DAG are Python objects already.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from ray_sched.code.annotations import EMPTY, callers_signature, is_known, item_of_generator, result_of
from ray_sched.errors import BadMessageError
from ray_sched.executor.run.calling import BadArgumentsError, Failed, Prepared
from ray_sched.serialization.values import is_sent_as_bytes
from ray_sched.wire import cloudburst_pb2 as cb

if TYPE_CHECKING:
    from ray_sched.code.json_types import JsonType

logger = logging.getLogger(__name__)

_FROM_HTTP: Final = (cb.JSON, cb.BYTES)
_MAX_SHAPES: Final = 100
Shape = tuple[int, tuple[str, ...]]
"""The number of a call's arguments, and the names of the last ones."""


def types_of(function: Any, names: Mapping[str, Any], takes_batches: bool) -> FunctionTypes | None:
    """Return a function's types; None if it has no annotations. For the arguments see `callers_signature`."""
    signature = callers_signature(function, names, takes_batches)
    if signature is None:
        return None
    annotations = [signature.return_annotation, *(each.annotation for each in signature.parameters.values())]
    return FunctionTypes(signature, names) if any(map(is_known, annotations)) else None


class FunctionTypes:
    """The types of a function's parameters and result. All methods may run user code, such as validators."""

    def __init__(self, signature: inspect.Signature, names: Mapping[str, Any]) -> None:
        from ray_sched.code.json_types import WrongTypeError

        self._wrong = WrongTypeError
        self._signature = signature
        self._parameters = {
            name: _usable(each.annotation, names) for name, each in signature.parameters.items()
        }
        self._result = _usable(result_of(signature), names)
        item = item_of_generator(signature.return_annotation)
        self._item = _usable(item, names)
        self.expects_generator = item is not EMPTY
        self._places: dict[Shape, list[tuple[int, str, inspect.Parameter, JsonType]]] = {}

    def arguments(self, prepared: Prepared, values: Sequence[cb.Value]) -> Prepared:
        """Return the arguments of a call with their types. `values` are the first ones as they were sent."""
        if isinstance(prepared, Failed):
            return prepared
        arguments, keywords = [*prepared[0]], prepared[1]
        problems = []
        for place, name, parameter, known in self._places_of((len(arguments), tuple(keywords))):
            if place >= len(values) or values[place].type not in _FROM_HTTP:
                continue
            value, given = values[place], arguments[place]
            if given is None and parameter.default is None:  # as in `limit: int = None`
                continue
            try:
                is_json = value.type == cb.JSON
                arguments[place] = (
                    known.read(name, value.body, given) if is_json else known.check(name, given)
                )
            except self._wrong as error:
                problems.append(str(error))
            except BaseException as error:
                return Failed(error)
        return Failed(BadArgumentsError("; ".join(problems))) if problems else (arguments, keywords)

    def _places_of(self, shape: Shape) -> list[tuple[int, str, inspect.Parameter, JsonType]]:
        """Return each argument that has a type: its place, its name for errors, and its parameter."""
        if (places := self._places.get(shape)) is None:
            if len(self._places) >= _MAX_SHAPES:
                self._places.clear()
            places = self._places[shape] = [
                (place, name, parameter, known)
                for place, name, parameter in _bound(self._signature, *shape)
                if (known := self._parameters[parameter.name]) is not None
            ]
        return places

    def result(self, result: Any) -> Any:
        """Return a whole result for `to_json_value`. Raises BadMessageError."""
        return self._written(self._result, "result", result)

    def item(self, item: Any) -> Any:
        """Return one item of a generator for `to_json_value`. Raises BadMessageError."""
        return self._written(self._item, "item", item)

    def _written(self, known: JsonType | None, name: str, value: Any) -> Any:
        if known is None or is_sent_as_bytes(value):
            return value
        try:
            return known.write(name, value)
        except self._wrong as error:
            raise BadMessageError(f"the function's {name} does not fit its annotation: {error}") from None


def _usable(annotation: Any, names: Mapping[str, Any]) -> JsonType | None:
    from ray_sched.code.json_types import json_type

    try:
        return json_type(annotation, names)
    except Exception as error:
        logger.warning("HTTP calls are not checked against %.200r: %.500s", annotation, error)
        return None


def _bound(
    signature: inspect.Signature, count: int, keywords: Sequence[str]
) -> list[tuple[int, str, inspect.Parameter]]:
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
