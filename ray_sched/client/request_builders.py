"""Make the messages of requests from Python values. Invalid values are refused before anything is sent."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, Literal

from ray_sched.basics.plain_numbers import plain_number
from ray_sched.blobs.own_files import Sharing
from ray_sched.client.options import Options
from ray_sched.client.values.arguments import ArgumentDependencies, add_arguments
from ray_sched.core.catalog.registry import GENERATED_MARK, arguments_of, is_private
from ray_sched.errors import InvalidArgumentError, InvalidDagError
from ray_sched.serialization.values import NUMBERS, dumps, dumps_small, forms_of
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire import kinds
from ray_sched.wire.codec import check_name, delimited

CONSISTENCIES: Final = {"normal": cb.NORMAL, "single": cb.SINGLE, "multi": cb.MULTI}
_VALUES: Final = cb.Arguments.VALUES_FIELD_NUMBER
_FUNCTION_ARGS: Final = cb.DagCall.FUNCTION_ARGS_FIELD_NUMBER


@dataclass(frozen=True)
class DagFunction:
    """A registered function with settings, for `Client.register_dag`.

    Args:
        name: The name under which the function is registered.
        gpu: Run the function only on executors with a GPU.
        batching: Run it once for a batch of calls. Each argument is then a list with one item per call.
        multiexec: Run it once for each upstream result, until it returns a valid result.
        invalid_results: With `multiexec`, the return values that count as invalid.
        executor: The [kind](executors.md#kinds) (executor pool) that runs it. `gpu=True` means "gpu".
        num_cpus: The [CPUs](sizes.md) that it holds while it runs.
        memory: The memory that is reserved for it: bytes, or a size such as `"8GB"`.

    Example:
        ```python
        client.register_dag("answer", ["load", DagFunction("predict", gpu=True)], [("load", "predict")])
        ```
    """

    name: str
    gpu: bool = False
    batching: bool = False
    multiexec: bool = False
    invalid_results: tuple[Any, ...] = ()
    executor: str | None = None
    num_cpus: float | None = None
    memory: int | str | None = None


@dataclass(frozen=True)
class Continuation:
    """A DAG to call with the result of another DAG, for `Client.call_dag`.

    Args:
        name: The name of the DAG.
        args: Arguments for its functions, as in `Client.call_dag`. The result of the first DAG is appended to
            the arguments of each source function.
        continuation: The next continuation, which is called with the result of this DAG.

    Example:
        ```python
        client.call_dag("resize", {"load": ["a.png"]}, continuation=Continuation("classify", {}))
        ```
    """

    name: str
    args: Mapping[str, Sequence[Any]]
    continuation: Continuation | None = None


def build_dag(
    name: str,
    functions: Sequence[str | DagFunction],
    connections: Iterable[tuple[str, str]] = (),
    colocated: Iterable[str] = (),
) -> cb.Dag:
    """Return the message that creates a DAG. Raises InvalidDagError."""
    check_name("a DAG", name, InvalidDagError)
    if isinstance(functions, str) or not functions:
        raise InvalidDagError(f"DAG {name!r}: functions must be a non-empty list")
    dag = cb.Dag(name=name, functions=[_function_reference(name, function) for function in functions])
    known = {reference.name for reference in dag.functions}
    if len(known) < len(dag.functions):
        raise InvalidDagError(f"DAG {name!r}: a function is listed twice")
    for link in connections:
        if not isinstance(link, (tuple, list)) or len(link) != 2:
            raise InvalidDagError(f"DAG {name!r}: a connection must be a pair (source, sink), got {link!r}")
        for end in link:
            if end not in known:
                raise InvalidDagError(
                    f"DAG {name!r}: the connection {link!r} refers to {end!r}, which is not in the DAG"
                )
        dag.connections.add(source=link[0], sink=link[1])
    for function_name in colocated:
        if function_name not in known:
            raise InvalidDagError(f"DAG {name!r}: {function_name!r} is in `colocated`, but not in the DAG")
        dag.colocated.append(function_name)
    return dag


def check_replicas(dag: str, number: Any) -> int:
    """Return a valid number of replicas. Raises InvalidDagError."""
    number = plain_number(number)
    if isinstance(number, bool) or not isinstance(number, int) or number < 0:
        raise InvalidDagError(
            f"DAG {dag!r}: num_replicas must be an integer >= 0 (0 means scheduler.num_replicas), got "
            f"{number!r}"
        )
    return number


def small_arguments(args: Sequence[Any], allows_list: bool = False) -> bytes | None:
    """Return serialized `Arguments` without a message object.

    Returns None unless they are numbers and short texts. With `allows_list`, the only argument may be a short
    list of numbers. The caller must have checked that the function does not hold the same list.
    """
    values = b""
    for argument in args:
        if (value := dumps_small(argument)) is None:
            return delimited(_VALUES, dumps(argument)) if allows_list and _is_one_short_list(*args) else None
        values += delimited(_VALUES, value)
    return values


def _is_one_short_list(first: Any, *others: Any) -> bool:
    return not others and type(first) is list and len(first) <= 100 and NUMBERS.issuperset(map(type, first))


def small_dag_arguments(args: Mapping[str, Sequence[Any]]) -> bytes | None:
    """Return a serialized `DagCall` with only the arguments; None unless all are `small_arguments`."""
    if type(args) is not dict:
        return None
    entries = b""
    for function, given in args.items():
        is_valid = type(function) is str and function and function.isascii() and type(given) in (list, tuple)
        if not is_valid or (values := small_arguments(given)) is None:
            return None
        entries += delimited(_FUNCTION_ARGS, delimited(1, function.encode()) + delimited(2, values))
    return entries


def build_arguments(
    what: str,
    name: str,
    args: Sequence[Any],
    keywords: Mapping[str, Any] | None,
    needs: ArgumentDependencies,
    shares: Sharing | Literal[False],
    in_position: Sequence[str] = (),
) -> cb.Arguments:
    """Return the arguments of a function. For `what`, `needs` and `shares` see `add_arguments`.

    `in_position` are the keywords whose parameters follow those of `args`, in order. Raises
    InvalidArgumentError.
    """
    arguments = cb.Arguments()
    if not keywords:
        add_arguments(arguments, what, args, needs, shares, is_private(name))
        return arguments
    others = [word for word in keywords if word not in in_position]
    order = [*in_position, *others]
    add_arguments(
        arguments, what, [*args, *map(keywords.__getitem__, order)], needs, shares, is_private(name)
    )
    arguments.keywords.extend(others)
    if in_position:
        arguments.called_with.extend(keywords)
        arguments.indexes.extend(len(args) + order.index(word) for word in keywords)
    for value in arguments.values[len(args) :]:
        value.whole = True
    return arguments


def by_function(
    dag: str, args: Mapping[str, Sequence[Any]] | Sequence[Any] | None
) -> Mapping[str, Sequence[Any]]:
    """Return the arguments of a DAG's functions. A list is for a DAG that was written as a function."""
    if isinstance(args, Mapping):
        return args
    return {arguments_of(dag): args} if args else {}


def build_dag_call(
    name: str,
    args: Mapping[str, Sequence[Any]],
    needs: ArgumentDependencies,
    continuation: Continuation | None,
    following: cb.DagCall,
    shares: Sharing | Literal[False],
) -> cb.DagCall:
    """Return the arguments of a DAG and its continuations, which get the fields of `following`."""
    call = first = cb.DagCall()
    while True:
        if not isinstance(args, Mapping):
            raise InvalidArgumentError(f"DAG {name!r}: args must have the form {{function: [argument, ...]}}")
        for function, given in args.items():
            check_name(f"DAG {name!r}: a function", function)
            what = f"DAG {name!r}, function {function!r}"
            add_arguments(call.function_args[function], what, given, needs, shares, GENERATED_MARK in name)
        if continuation is None:
            return first
        if not isinstance(continuation, Continuation):
            raise InvalidArgumentError(
                f"DAG {name!r}: continuation must be a Continuation(dag, args), got {continuation!r}"
            )
        name, args = check_name("a DAG", continuation.name), continuation.args
        call.continuation.name = name
        call = call.continuation.call
        call.CopyFrom(following)
        call.name, continuation = name, continuation.continuation


def check_consistency(name: str) -> cb.ConsistencyType:
    if name not in CONSISTENCIES:
        raise InvalidArgumentError(f"consistency must be one of {', '.join(CONSISTENCIES)}, got {name!r}")
    return CONSISTENCIES[name]


def _function_reference(dag: str, function: str | DagFunction) -> cb.Dag.FunctionReference:
    if not isinstance(function, DagFunction):
        function = DagFunction(function)
    check_name(f"DAG {dag!r}: a function", function.name, InvalidDagError)
    if function.invalid_results and not function.multiexec:
        raise InvalidDagError(f"DAG {dag!r}: {function.name!r} has invalid_results, which requires multiexec")
    try:
        invalid_results = [form for result in function.invalid_results for form in forms_of(result)]
    except Exception as error:
        raise InvalidDagError(
            f"DAG {dag!r}: an invalid result of {function.name!r} cannot be pickled: "
            f"{type(error).__name__}: {error}"
        ) from error
    return cb.Dag.FunctionReference(
        name=function.name,
        type=cb.MULTIEXEC if function.multiexec else cb.REGULAR,
        invalid_results=invalid_results,
        gpu=function.gpu or function.executor == kinds.GPU,
        kind=None if function.executor == kinds.GPU else function.executor,
        batching=function.batching,
        **Options(num_cpus=function.num_cpus, memory=function.memory).size,
    )
