"""Find out which calls a DAG makes: run its Python function once, with placeholders for arguments and
results."""

from __future__ import annotations

import copy
import enum
import inspect
import itertools
import threading
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import UnionType
from typing import Any, Final, NamedTuple, NoReturn

from ray_sched.client import branches
from ray_sched.code.captured import HasFunction
from ray_sched.errors import InvalidDagError
from ray_sched.serialization.pickling import by_value

MOST_ALONE: Final = 20
"""In a DAG with at most this many calls, each call becomes a separate function."""
MOST_PARALLEL: Final = 100
"""The maximum number of parallel functions in a DAG. Further parallel calls share these functions."""
_ADVICE: Final = "move this condition into a remote function"

Template = tuple[str, Any]
"""How to make an argument: its kind (value, input, step, list, tuple, dict or again), and what that needs."""


class _Placeholder:
    def __init__(self, number: int, name: str) -> None:
        self.number = number
        self.name = name

    def _unknown(self, *_: Any) -> NoReturn:
        raise InvalidDagError(
            f"{self.name} is not known yet: a DAG only passes results between functions, directly or in "
            "lists, tuples and dictionaries; move the code that inspects them into a remote function"
        )

    __bool__ = __iter__ = __len__ = __getitem__ = __call__ = __int__ = __float__ = _unknown
    __add__ = __radd__ = __sub__ = __rsub__ = __mul__ = __rmul__ = __truediv__ = __rtruediv__ = _unknown
    __lt__ = __le__ = __gt__ = __ge__ = __eq__ = __ne__ = __hash__ = _unknown  # type: ignore[assignment]
    __str__ = __repr__ = __format__ = _unknown  # type: ignore[assignment]

    def __reduce__(self) -> NoReturn:
        raise InvalidDagError(
            f"{self.name} is not known yet, and is inside another object, such as a named tuple, an "
            "OrderedDict or a closure: pass it as an argument, or in a plain list, tuple or dict. For such "
            "objects, move the code that inspects them into a remote function"
        )

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # Python asks for these
            raise AttributeError(name)
        self._unknown()


class Step(_Placeholder):
    """The result of a call."""


class _Input(_Placeholder):
    """An argument of the DAG."""


_PLACEHOLDERS: Final = (Step, _Input)
"""Compared with `type`, because `isinstance` would make a lazy object of the program load itself."""


class Assumption(NamedTuple):
    """A condition, such as `x is None`, that was false for a placeholder during tracing.

    The DAG contains only that branch, so executors check that it is false for the real value, too.
    """

    test: str
    """What was compared: "is" an object, "isinstance" of classes, or "type" by its name."""
    operand: Any
    message: str
    """The error if the test is true for the real value."""


@dataclass
class TracedCall:
    """A call that a DAG makes."""

    function: Any
    """The remote function; None for a last call that only puts results together."""
    name: str
    args: list[Template]
    keywords: dict[str, Template]
    inputs: list[int] = field(default_factory=list)
    """The positions of the DAG's arguments that it needs, in the order in which it gets them."""
    steps: list[int] = field(default_factory=list)
    """The numbers of the calls whose results it needs."""
    before: list[tuple[Template, Assumption]] = field(default_factory=list)
    """What it checks of the DAG's arguments before it runs."""
    after: list[Assumption] = field(default_factory=list)
    """What it checks of its own result."""

    @property
    def needs(self) -> dict[str, Any]:
        """The kind of executor and the size, as keywords of `DagFunction`."""
        if self.function is None:
            return {"executor": None}
        return {"executor": self.function.executor, **self.function.call_options.size}


class Trace:
    """The calls of a DAG whose function runs now."""

    def __init__(self) -> None:
        self.calls: list[TracedCall] = []
        self._about_inputs: list[tuple[_Input, Assumption]] = []

    def has_placeholder(self, value: Any) -> bool:
        """Return whether a value is a placeholder, or a list, tuple or dictionary with one among its first
        items."""
        items = value.values() if type(value) is dict else value if type(value) in (list, tuple) else [value]
        return any(type(item) in _PLACEHOLDERS for item in itertools.islice(items, 100))

    def on_is(self, value: Any, other: Any, place: str) -> None:
        if type(value) not in _PLACEHOLDERS or type(other) in _PLACEHOLDERS:
            return
        if other is branches.UNKNOWN:
            self.on_other(value, place)
        elif other is None or other is ... or isinstance(other, (bool, enum.Enum, type)):
            self._assume(value, "is", other, f"is {other!r}", place)
        elif isinstance(value, _Input):  # the executor has a copy of it, so only the type can be compared
            kind = type(other).__qualname__
            self._assume(value, "type", kind, f"may be the {kind} that it is compared with", place)

    def on_isinstance(self, value: Any, classes: Any, place: str) -> None:
        if type(value) not in _PLACEHOLDERS:
            return
        # A placeholder is an instance of some abstract classes, such as Iterable.
        if not _are_classes(classes) or isinstance(value, classes):
            self.on_other(value, place)
        self._assume(value, "isinstance", classes, f"is an instance of {classes!r}", place)

    def on_other(self, value: Any, place: str) -> None:
        if type(value) in _PLACEHOLDERS:
            raise InvalidDagError(f"{value.name} is not known yet in {place}: {_ADVICE}")

    def _assume(self, value: _Placeholder, test: str, operand: Any, what: str, place: str) -> None:
        message = f"{value.name} {what}, but the DAG was traced with the other branch of {place}: {_ADVICE}"
        assumption = Assumption(test, operand, message)
        if isinstance(value, _Input):
            if all(known.message != message for _, known in self._about_inputs):
                self._about_inputs.append((value, assumption))
        elif assumption not in self.calls[value.number].after:
            self.calls[value.number].after.append(assumption)

    def add(self, function: HasFunction, args: Any, keywords: Mapping[str, Any]) -> Step:
        """Add a call, and return the placeholder of its result."""
        if isinstance(function.function, tuple):
            raise InvalidDagError(f"{function!r} is a class with a `run` method: use it with register_dag")
        if function.has_options:
            raise InvalidDagError(
                f"{function!r} has call options: inside a DAG, set the options on the DAG instead"
            )
        name = getattr(function.function, "__name__", None) or function.name
        return self._add(function, name, args, keywords)

    def _add(self, function: Any, name: str, args: Sequence[Any], keywords: Mapping[str, Any]) -> Step:
        call = TracedCall(function, name, [], {})
        seen: dict[int, int] = {}
        call.args = [_template(argument, call, seen) for argument in args]
        call.keywords = {word: _template(argument, call, seen) for word, argument in keywords.items()}
        self.calls.append(call)
        return Step(len(self.calls) - 1, f"the result of {name!r}")

    def end_with(self, result: Any) -> None:
        """Make sure that the last call returns the DAG's result, and that it comes after all others."""
        if not self.calls:
            raise InvalidDagError(
                "the function calls no remote function: create remote functions with client.function"
            )
        for call in self.calls:
            if not call.steps:  # all other calls come after one of these
                call.before = [
                    (_template(value, call, {}), assumption) for value, assumption in self._about_inputs
                ]
        used = {number for call in self.calls for number in call.steps}
        unused = set(range(len(self.calls))) - used
        if isinstance(result, Step) and unused == {result.number}:
            return
        last = self.calls[self._add(None, "result", [result], {}).number]
        last.steps += sorted(unused - set(last.steps))


def _are_classes(classes: Any) -> bool:
    return (
        all(map(_are_classes, classes)) if type(classes) is tuple else isinstance(classes, (type, UnionType))
    )


def _template(argument: Any, call: TracedCall, seen: dict[int, int]) -> Template:
    """Return a template from which executors rebuild an argument. Add its placeholders to `call`.

    `seen` numbers the lists and dictionaries in the call's arguments, by their ids.
    """
    if isinstance(argument, Step):
        if argument.number not in call.steps:
            call.steps.append(argument.number)
        return "step", argument.number
    if isinstance(argument, _Input):
        if argument.number not in call.inputs:
            call.inputs.append(argument.number)
        return "input", argument.number
    if type(argument) in (list, dict):
        if id(argument) in seen:
            return "again", seen[id(argument)]
        seen[id(argument)] = len(seen)
    if type(argument) in (list, tuple):
        return type(argument).__name__, tuple([_template(item, call, seen) for item in argument])
    if type(argument) is dict:
        return "dict", tuple([(key, _template(item, call, seen)) for key, item in argument.items()])
    return "value", argument


class _Tracing(threading.local):
    trace: Trace | None = None


_thread = _Tracing()


def current() -> Trace | None:
    """Return the trace of the DAG whose function this thread runs."""
    return _thread.trace


def trace(function: Callable[..., Any], signature: inspect.Signature) -> list[TracedCall]:
    """Return the calls of a DAG. Raises InvalidDagError, and what the function raises."""
    trace = Trace()
    inputs = [_Input(number, f"the argument {name}") for number, name in enumerate(signature.parameters)]
    _thread.trace = trace
    try:
        with branches.watching(trace):
            result = function(*inputs)
    finally:
        _thread.trace = None
    trace.end_with(result)
    return trace.calls


# --- what executors run ---


def arguments_function(title_and_signature: tuple[str, inspect.Signature]) -> Any:
    """Return the function that passes a DAG's arguments on to the others."""
    dag, signature = title_and_signature
    signature = signature.replace(return_annotation=signature.empty)

    def ray_sched_arguments(library: object, /, *given: Any, **named: Any) -> Any:
        if named or len(given) != len(signature.parameters):
            try:
                bound = signature.bind(*given, **named)
            except TypeError as error:
                raise TypeError(f"DAG {dag!r}: {error}") from None
            bound.apply_defaults()
            given = tuple(bound.arguments.values())
        return {f"argument {number}": argument for number, argument in enumerate(given)}

    library = inspect.Parameter("ray_sched_library", inspect.Parameter.POSITIONAL_ONLY)
    ray_sched_arguments.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=[library, *signature.parameters.values()]
    )
    return by_value(ray_sched_arguments, arguments_function, (dag, signature))


def step_function(
    calls: Mapping[int, TracedCall], results_for: Collection[int], *, gets_inputs: bool = True
) -> Any:
    """Return the function that makes these calls of the DAG, one after the other.

    It gets its inputs, unless the function from `arguments_function` sends them, and dictionaries with the
    results of other calls by their numbers. It returns such a dictionary with the results of the calls in
    `results_for`, which others need. If there are none, it returns the result of the last call, which is the
    DAG's.
    """
    # All of this consists of tuples, so that executors need not make copies of it (`fresh_functions.py`).
    made: list[tuple[Any, ...]] = []
    for number, call in calls.items():
        remote = call.function
        function = None if remote is None else remote.function
        needs_library = remote is not None and not remote.is_plain
        made += [_check_step(number, template, assumption) for template, assumption in call.before]
        made.append((number, function, needs_library, tuple(call.args), tuple(call.keywords.items())))
        made += [_check_step(number, ("step", number), assumption) for assumption in call.after]
    steps = tuple(made)
    inputs = tuple(inputs_of(calls.values())) if gets_inputs else ()
    returned = tuple(results_for)
    uses = Counter([("step", number) for number in returned])
    for call in calls.values():
        uses.update(("step", number) for number in call.steps)
    used_again = frozenset(template for template, number in uses.items() if number > 1)
    if sum(bool(call.inputs) for call in calls.values()) > 1:  # different inputs may have an object in common
        used_again |= {("input", position) for position in inputs_of(calls.values())}
    return _made_step((steps, inputs, used_again, returned))


def _check_step(number: int, template: Template, assumption: Assumption) -> tuple[Any, ...]:
    return number, _made_check(tuple(assumption)), False, (template,), ()


def _made_check(assumption: tuple[Any, ...]) -> Any:
    """Return a function that returns its argument, or raises ValueError if the assumption is wrong for it."""
    test, operand, message = assumption

    def ray_sched_check(value: Any) -> Any:
        if test == "isinstance":
            is_true = isinstance(value, operand)
        else:
            is_true = value is operand if test == "is" else type(value).__qualname__ == operand
        if is_true:
            raise ValueError(message)
        return value

    return by_value(ray_sched_check, _made_check, assumption)


def _made_step(content: tuple[Any, ...]) -> Any:
    calls, positions, used_again, returned = content
    inputs, first_upstream = tuple(f"argument {position}" for position in positions), len(positions)
    steps: tuple[Any, ...] = tuple((*call, _keys_of(call[3], used_again)) for call in calls)

    def ray_sched_step(library: object, *given: Any) -> Any:
        results: dict[Any, Any] = dict(zip(inputs, given, strict=False)) if inputs else {}
        for upstream in given[first_upstream:]:
            results.update(upstream)

        def make(template: Any) -> Any:
            kind, content = template
            if kind == "value":
                return content
            if kind in ("step", "input"):
                found = results[content if kind == "step" else f"argument {content}"]
                # A function may change its arguments.
                return copy.deepcopy(found, copies) if template in used_again else found
            if kind == "again":
                return containers[content]
            if kind == "tuple":
                return tuple([make(item) for item in content])
            container: Any = {} if kind == "dict" else []
            containers.append(container)
            if kind == "dict":
                container.update({key: make(item) for key, item in content})
            else:
                container += [make(item) for item in content]
            return container

        for number, function, needs_library, args, keywords, keys in steps:
            containers: list[Any] = []
            copies: dict[int, Any] = {}
            arguments = [*map(results.__getitem__, keys)] if keys else [*map(make, args)]
            if function is None:
                results[number] = arguments[0]
                continue
            if needs_library:
                arguments.insert(0, library)
            named = {word: make(item) for word, item in keywords} if keywords else {}
            result = function(*arguments, **named)
            if type(result).__name__ in {"generator", "coroutine", "async_generator"}:
                if not hasattr(library, "completed"):
                    raise RuntimeError("a Cloudburst executor cannot run generators or async functions")
                result = library.completed(result)
            results[number] = result
        # `make` refers to itself. That cycle would keep all results until the next garbage collection.
        make = None  # type: ignore[assignment]
        return {number: results[number] for number in returned} if returned else results[number]

    return by_value(ray_sched_step, _made_step, content)


def _keys_of(args: Sequence[Template], used_again: Collection[Template]) -> tuple[Any, ...]:
    """Return the keys under which `step_function` can look up a call's arguments directly.

    Returns () if any argument has to be built from its template, or is `used_again`.
    """
    if any(kind not in ("step", "input") or (kind, number) in used_again for kind, number in args):
        return ()
    return tuple(number if kind == "step" else f"argument {number}" for kind, number in args)


def inputs_of(calls: Iterable[TracedCall]) -> list[int]:
    """Return the positions of the DAG's arguments that these calls need."""
    return [*dict.fromkeys(position for call in calls for position in call.inputs)]


def in_functions(calls: Sequence[TracedCall]) -> list[dict[int, TracedCall]]:
    """Divide the calls of a DAG among functions, which the executors run. Each call has its number.

    Calls have functions of their own, which are pinned and measured one by one. In a large DAG this would
    take long. So there, calls that can only run one after the other share a function, and so do parallel
    calls if there are very many. A function has one kind of executor, and one size.
    """
    if len(calls) <= MOST_ALONE:
        return [{number: call} for number, call in enumerate(calls)]
    uses = Counter(step for call in calls for step in call.steps)
    chains: list[list[int]] = []
    chain_of: list[int] = []
    """The chain of each call."""
    levels: list[list[int]] = []
    """Chains that can run at the same time."""
    level_of: list[int] = []
    for number, call in enumerate(calls):
        if len(call.steps) == 1 and uses[call.steps[0]] == 1:
            chain_of.append(chain_of[call.steps[0]])
            chains[chain_of[number]].append(number)
            continue
        level = 1 + max((level_of[chain_of[step]] for step in call.steps), default=-1)
        chain_of.append(len(chains))
        level_of.append(level)
        if level == len(levels):
            levels.append([])
        levels[level].append(len(chains))
        chains.append([number])
    functions: list[list[int]] = []
    was_single = False
    for parallel in levels:
        is_single = len(parallel) == 1
        if not (is_single and was_single):
            functions += [[] for _ in parallel[:MOST_PARALLEL]]
        for position, chain in enumerate(parallel):
            functions[-1 - position % min(len(parallel), MOST_PARALLEL)] += chains[chain]
        was_single = is_single
    return [
        {number: calls[number] for number in of_kind}
        for numbers in functions
        for _, of_kind in itertools.groupby(sorted(numbers), lambda number: calls[number].needs)
    ]
