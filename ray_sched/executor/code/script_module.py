"""Finds the version of the script with which a call runs: see `code/definitions.py`.

Its definitions are attributes of the executor's `__main__`, so `pickle` finds them by name, as in a worker of
`ProcessPoolExecutor`.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from types import ModuleType
from typing import Any

from ray_sched.code.bindings import MISSING, Binding
from ray_sched.code.byte_code import uses_of
from ray_sched.code.captured import CONSTANTS, SMALL_BYTES, is_code
from ray_sched.code.large_variables import LARGE_BYTES
from ray_sched.code.probe import Probe
from ray_sched.runtime import nesting, placeholders, program_warnings
from ray_sched.serialization import pickling, unpickling
from ray_sched.serialization.unpickling import Version


def replace_main() -> None:
    """Take the place of the fork server's main module."""
    main = sys.modules["__main__"] = ModuleType("__main__")
    vars(main)["__getattr__"] = _attribute


def _attribute(name: str) -> Any:
    version = _running()
    if version is None or (found := version.named.get(name, version.copies.get(name))) is None:
        raise AttributeError(f"module '__main__' has no attribute {name!r}")
    return found


def _running() -> Version | None:
    request = nesting.current_request()
    return None if request is None else request.version  # type: ignore[no-any-return]


def _check_copy(version: Version, function: str, variables: Mapping[str, Any]) -> None:
    """Warn if a function in a value has variables of its own, which may differ from those of the call."""
    header = nesting.current_request().header
    is_of_program = version.is_private and not (header.is_dag or header.is_step)
    is_in_future = is_of_program and placeholders.reading.get() is not None
    for name, value in variables.items():
        if not is_code(value) and (is_in_future or _may_differ(version, name, value)):
            program_warnings.warn(
                f"{function} came in a future, a stored value or an argument of a named function, and has "
                f"its own copy of the global variable {name!r}: move both into a module, or refer to "
                f"{function.partition('.')[0]} in the function that you call"
            )


def _may_differ(version: Version, name: str, value: Any) -> bool:
    """Return whether the version has a variable, too, and it is not a fixed constant with this value."""
    for code, namespace in version.namespaces.items():
        if (own := namespace.get(name, MISSING)) is not MISSING and pickling.is_script(namespace):
            is_equal = type(value) in CONSTANTS and type(own) is type(value) and own == value
            if not is_equal or name in uses_of(code).stored_globals:
                return True
    return False


def _without_loaded_state(holder: Any, variables: dict[str, Any], is_for_program: bool) -> dict[str, Any]:
    """Return the variables with which a result carries a definition, without a file that a call has opened.

    The program has its own copy of a named definition, so it does not get a loaded model either.
    """
    if (version := _running()) is None or version.variables is None:
        return variables
    kept = {**variables}
    for name, value in variables.items():
        if type(value) in CONSTANTS or is_code(value):
            continue
        slot = version.variables.slot_of(Binding(holder, name))
        if (
            slot is None
            or slot.loaded is None
            or (value is slot.initial and slot.loaded.size_bytes > SMALL_BYTES)
        ):
            continue
        if not Probe(LARGE_BYTES if is_for_program else math.inf).can_pickle(value):
            del kept[name]
            kept.update({name: slot.initial} if type(slot.initial) in CONSTANTS else {})
    return kept


def may_have_code(result: Any) -> bool:
    """Return False for a constant, and for a dictionary of constants, as the steps of a DAG return it."""
    parts = (*result, *result.values()) if type(result) is dict else (result,)
    return not CONSTANTS.issuperset(map(type, parts))


def handed_over(result: Any, earlier: Sequence[Version], version: Version | None, has_arguments: bool) -> Any:
    """Return the result of a chain's function with the definitions of the next one, as a pickle would.

    The result stays as it is unless that function has some of them, or its own arguments may bring a class.
    """
    if version is None:
        return result
    if version.namespace is not None and all(each.namespace is version.namespace for each in earlier):
        earlier = [each for each in earlier if each.copies]  # the others have the same definitions
    names = {name for each in earlier for name in (*each.classes, *each.named, *each.copies)}
    may_get_class = has_arguments and any(each.classes or each.copies for each in earlier)
    if may_get_class or not names.isdisjoint((*version.classes, *version.named)):
        buffers: list[memoryview] = []
        with suppress(Exception), placeholders.using(pickling.met_code, met := list[Any]()):
            body = pickling.ByName(5, pickling.collecting(buffers)).dumps(result)
            return unpickling.load(body, buffers) if met else result
    return result  # within a chain, it need not be picklable


unpickling.running, unpickling.on_copy = _running, _check_copy
pickling.without_loaded_state = _without_loaded_state
