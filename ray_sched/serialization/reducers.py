"""Pickles and rebuilds the definitions that cloudpickle gets wrong. `pickling.py` applies these rules."""

from __future__ import annotations

import dis
import enum
import functools
import sys
import threading
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pickle import PicklingError
from types import CodeType
from typing import Any, Final

import cloudpickle

from ray_sched.basics.locks import new_reentrant_lock
from ray_sched.serialization.own_modules import is_own
from ray_sched.serialization.pickler import REDUCERS
from ray_sched.serialization.pydantic_internals import without_validators

MEMBER_DATA: Final = "data"
"""A key in the spare argument of an enum's constructor: for each member, the arguments of its data type."""
_HOOK: Final = "__init_subclass__"
_hook_lock: Final = new_reentrant_lock()
_IN_CLASS_BODY: Final = ("LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS")


@functools.lru_cache(maxsize=10_000)
def read_by_classes(code: CodeType) -> frozenset[str]:
    """Return the global variables that the class bodies in a function may read. cloudpickle misses them."""
    inner = [each for each in code.co_consts if type(each) is CodeType]
    steps = [step for each in inner for step in dis.get_instructions(each)]
    names = {step.argval for step in steps if step.opname in _IN_CLASS_BODY and step.argval[:2] != "__"}
    return frozenset(names.union(*map(read_by_classes, inner)))


# --- classes ---


def bases_of(cls: type, sent: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the bases from which a class can be created. `sent` are those of its class statement."""
    generic = tuple(each for each in sent if typing.get_origin(each) is typing.Generic)
    if issubclass(cls, dict) and "__required_keys__" in vars(
        cls
    ):  # also a `TypedDict` of `typing_extensions`
        return generic  # the class's state has the keys of its bases
    # `NamedTuple` needs the body of the statement.
    return (tuple, *generic) if any(each is typing.NamedTuple for each in sent) else sent


def make_class(
    make: Callable[..., type], metaclass: Any, name: str, bases: Any, body: dict[str, Any], *rest: Any
) -> type:
    """Create an empty class as cloudpickle's `make` does, but run no code of the program.

    Its `__init_subclass__` and its metaclass have run in the program, and their effects are in its
    variables. Here they would run a second time, for a class without attributes.
    """
    resolved = types.resolve_bases(bases)
    with _without_hooks({each for base in resolved for each in base.__mro__ if _is_programs(each)}):
        if not _is_programs(metaclass):
            return without_validators(make(metaclass, name, bases, body, *rest))
        installed: Any = next(each for each in metaclass.__mro__ if not _is_programs(each))
        namespace = installed.__prepare__(name, resolved)
        namespace.update(body if resolved is bases else {**body, "__orig_bases__": bases})
        cls: type = installed.__new__(metaclass, name, resolved, namespace)
        installed.__init__(cls, name, resolved, namespace)
        return without_validators(cls)


@contextmanager
def _without_hooks(classes: Iterable[Any]) -> Iterator[None]:
    """Skip the `__init_subclass__` of some classes, in this thread."""
    thread = threading.get_ident()

    def skipping(owner: Any, hook: Any) -> Any:
        def run(cls: Any, /, **keywords: Any) -> None:
            if threading.get_ident() == thread:
                super(owner, cls).__init_subclass__()
            else:
                hook.__get__(None, cls)(**keywords)

        return classmethod(run)

    with ExitStack() as restoring:
        for each in [each for each in classes if _HOOK in vars(each)]:
            restoring.enter_context(_hook_lock)
            restoring.callback(type.__setattr__, each, _HOOK, hook := vars(each)[_HOOK])
            type.__setattr__(each, _HOOK, skipping(each, hook))
        yield


def _is_programs(cls: type) -> bool:
    return is_own(str(cls.__module__))


def member_data(cls: Any) -> dict[str, tuple[Any, ...]] | None:
    """Return what `make_enum` needs if an enum creates its members with the program's code; else None.

    Raises PicklingError if the members cannot be rebuilt.
    """
    hooks = "__new_member__", "__new__", "__init__"
    functions = [vars(each).get(name) for each in cls.__mro__ for name in hooks]
    functions = [getattr(each, "__func__", each) for each in functions]
    if not any(type(each) is types.FunctionType and is_own(each.__module__ or "") for each in functions):
        return None
    kind = _data_type(cls.__mro__)
    has_slots = any(vars(each).get("__slots__") for each in cls.__mro__)
    if has_slots or kind not in (object, int, float, complex, str, bytes, tuple):
        raise PicklingError(
            f"the members of the enum {cls.__qualname__} cannot be rebuilt: move it into a module"
        )
    return {
        name: () if kind is object else kind.__getnewargs__(member)
        for name, member in cls.__members__.items()
    }


def _data_type(classes: tuple[type, ...]) -> Any:
    """Return the class that allocates the members of an enum."""
    plain = [each for each in classes if not issubclass(each, enum.Enum)]
    return next(each for each in plain if type(vars(each).get("__new__")) is types.BuiltinFunctionType)


def make_enum(
    make: Callable[..., type], bases: Any, name: str, path: str, values: Mapping[str, Any], *rest: Any
) -> type:
    """Create an enum as cloudpickle's `make` does. With `MEMBER_DATA`, run no constructor of the program."""
    module, _, spare = rest
    if (data := (spare or {}).get(MEMBER_DATA)) is None:
        return make(bases, name, path, values, *rest)
    kind, names = _data_type(sum((each.__mro__ for each in bases), ())), iter(values)

    def new(cls: Any, *_: Any) -> Any:
        member = kind.__new__(cls, *data[key := next(names)])
        member._value_ = values[key]
        return member

    metaclass: Any = type(bases[-1])
    namespace = metaclass.__prepare__(name, bases)
    members = {"__module__": module, "__qualname__": path, "__new__": new, "__init__": lambda *_: None}
    for key, value in {**members, **values}.items():
        namespace[key] = value
    cls: Any = metaclass.__new__(metaclass, name, bases, namespace)
    del cls.__init__, cls.__new_member__  # the class's state has the real ones
    return cls  # type: ignore[no-any-return]


# --- annotations ---


def _reduce_type_parameter(parameter: Any) -> Any:
    """Pickle a `ParamSpec` or `TypeVarTuple` by value, unless an installed module has it."""
    return parameter.__name__ if _is_installed(parameter) else (_maker(parameter), (parameter.__name__,))


def _reduce_type_variable(variable: Any) -> Any:
    """Pickle the `T` of `class Box[T = int]` with its default and its variance, which cloudpickle omits."""
    is_inferred = getattr(variable, "__infer_variance__", False)
    if _is_installed(variable) or not (is_inferred or _has_default(variable)):
        return cloudpickle.Pickler.dispatch_table[typing.TypeVar](variable)
    variance = {"covariant": variable.__covariant__, "contravariant": variable.__contravariant__}
    make = _maker(
        variable, bound=variable.__bound__, **({"infer_variance": True} if is_inferred else variance)
    )
    return make, (variable.__name__, *variable.__constraints__)


def _has_default(parameter: Any) -> bool:
    return bool(hasattr(parameter, "has_default") and parameter.has_default())


def _maker(parameter: Any, **keywords: Any) -> Callable[..., Any]:
    """Return a function that creates a type parameter with the same default."""
    kind: Any = type(parameter)
    if _has_default(parameter):
        keywords["default"] = parameter.__default__
    if keywords.keys() & {"default", "infer_variance"} and "typing_extensions" in sys.modules:
        is_backport = sys.version_info < ((3, 13) if "default" in keywords else (3, 12))
        kind = getattr(sys.modules["typing_extensions"], kind.__name__) if is_backport else kind
    return functools.partial(kind, **keywords)


def _is_installed(obj: Any) -> bool:
    module = obj.__module__ or ""
    return not is_own(module) and getattr(sys.modules.get(module), obj.__name__, None) is obj


def _reduce_alias(alias: Any) -> Any:
    """Pickle the result of a `type` statement, unless an installed module has it."""
    if _is_installed(alias):
        return alias.__name__
    if alias.__type_params__:
        if _refers_to(alias.__value__, alias, set()):
            raise PicklingError(
                f"the generic type alias {alias.__name__} refers to itself: move it into a module"
            )
        kind: Any = type(alias)
        make = functools.partial(kind, type_params=alias.__type_params__)
        variables = {"make": make, "name": alias.__name__, "value": alias.__value__}
        # An alias takes its module from the code that creates it.
        return eval, ("make(name, value)", {"__name__": alias.__module__, **variables})
    value: list[Any] = []  # it is filled afterwards, because it may contain the alias
    return _lazy_alias, (alias.__name__, alias.__module__, value), (value, alias.__value__), None, None, _fill


def _refers_to(annotation: Any, alias: Any, seen: set[int]) -> bool:
    if annotation is alias or id(annotation) in seen:
        return annotation is alias
    seen.add(id(annotation))
    parts = [*typing.get_args(annotation), *filter(None, [typing.get_origin(annotation)])]
    parts += [annotation.__value__] if type(annotation) is type(alias) else []
    return any(_refers_to(each, alias, seen) for each in parts)


def _lazy_alias(name: str, module: str, value: list[Any]) -> Any:
    """Return an alias for `value[0]`. Only the statement creates one that is evaluated later."""
    variables = {"__name__": module, "__value__": value}
    exec(f"type {name} = __value__[0]", variables)
    return variables[name]


def _fill(alias: Any, state: tuple[list[Any], Any]) -> None:
    state[0].append(state[1])


_BY_NAME: Final = {
    "TypeVar": _reduce_type_variable,
    "ParamSpec": _reduce_type_parameter,
    "TypeVarTuple": _reduce_type_parameter,
    "TypeAliasType": _reduce_alias,
}
REDUCERS.update({getattr(typing, name): each for name, each in _BY_NAME.items() if hasattr(typing, name)})
