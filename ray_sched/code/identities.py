"""Names for the parts of a script that executors cannot import, and must still recognize in later messages.

These are its *definitions* (named functions, cached functions, classes and their methods), the cells of those
functions, and its dictionaries of global variables. A lambda or a local function is not among them: it is
pickled as a part of the value that contains it.

An executor gives the received parts their identities, too, so its nested calls name the same ones.
"""

from __future__ import annotations

import os
import sys
from dataclasses import dataclass
from types import CellType, CodeType, FunctionType
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakValueDictionary

from ray_sched.code import sources
from ray_sched.code.captured import CACHED, Captured, code_in_descriptor, members_of
from ray_sched.serialization import pickling

SCRIPT: Final = "__main__"
"""The identity of the script's global variables."""


@dataclass(eq=False)
class Token:
    """The identity of a cell or a dictionary, which allow no weak references. Their functions hold it."""

    identity: str


_functions: Final = WeakKeyDictionary[Any, tuple[str, CodeType | None]]()
"""The identity of each function, and the code that it had then."""
_tokens: Final = WeakValueDictionary[int, Token]()
_tokens_of_function: Final = WeakKeyDictionary[FunctionType, set[Token]]()
_seen_code: Final = WeakValueDictionary[int, Any]()
"""By id: the classes and the code of the functions that the script has had under a name."""
_names: Final = set[str]()
"""The names of those that were sent since the latest change of code."""


def is_definition(obj: Any) -> bool:
    """Return whether an object has an identity, and is therefore pickled by itself."""
    if type(obj) is not FunctionType:
        return (type(obj) is CACHED or issubclass(type(obj), type)) and obj.__module__ == SCRIPT
    if obj in _functions:
        return True
    is_of_script = obj.__module__ == SCRIPT and obj not in pickling.made_by
    return is_of_script and not pickling.is_generic(obj) and pickling.is_named(obj)


def identify(definition: Any) -> str:
    """Return a definition's identity. Give one to its cells, and to the functions that are parts of it."""
    if issubclass(type(definition), type):
        for member in members_of(definition).values():
            _identify_functions(code_in_descriptor(member))
        return pickling.identity_of(definition)
    code = getattr(definition, "__code__", None)
    if (known := _functions.get(definition)) is None or known[1] is not code:
        known = _functions[definition] = os.urandom(8).hex(), code
        if type(definition) is CACHED:
            _identify_functions([definition.__wrapped__])
        for cell in getattr(definition, "__closure__", None) or ():
            identify_holder(cell, definition)
    return known[0]


def _identify_functions(objects: list[Any]) -> None:
    for each in objects:
        if type(each) is FunctionType and not pickling.is_generic(each):
            is_imported = pickling.is_named(each) and each.__module__ != SCRIPT
            if each.__module__ == SCRIPT or (pickling.is_script(each.__globals__) and not is_imported):
                identify(each)


def identify_holder(holder: CellType | dict[str, Any], function: FunctionType) -> str:
    """Return the identity of one of a function's cells, or of its global variables."""
    if holder is vars(sys.modules[SCRIPT]):
        return SCRIPT
    token = _tokens.setdefault(id(holder), Token(os.urandom(8).hex()))
    _tokens_of_function.setdefault(function, set()).add(token)
    return token.identity


def cell_identity(cell: CellType) -> str:
    """Return the identity of a cell that a definition has; else ""."""
    token = _tokens.get(id(cell))
    return "" if token is None else token.identity


def note_received(obj: Any, identity: str) -> Token | None:
    """Give an unpickled object its identity. The caller must keep the result for as long as the object."""
    if type(obj) in (CellType, dict):
        token = _tokens[id(obj)] = Token(identity)
        return token
    if not issubclass(type(obj), type):  # the unpickler has done that for a class
        _functions[obj] = identity, getattr(obj, "__code__", None)
    return None


def note_sending(captured: Captured) -> None:
    """Identify the definitions of a call. Start a new namespace if one of them replaces earlier code.

    A cell that ran again has new code objects. A `def` in a loop has not, so it is no change of code.
    """
    for each in (*captured.functions, *captured.classes, *captured.caches):
        if is_definition(each):
            identify(each)
    if sources.given is not None:
        return
    code: list[tuple[str, Any]] = [
        (each.__qualname__, each.__code__)
        for each in captured.functions
        if pickling.is_script(each.__globals__) and each.__code__.co_qualname in each.__globals__
    ]
    code += [
        (each.__qualname__, each)
        for each in captured.classes
        if each.__module__ == SCRIPT and pickling.is_named(each)
    ]
    if any(name in _names and id(each) not in _seen_code for name, each in code):
        sources.start_namespace()
        _names.clear()
    for name, each in code:
        _names.add(name)
        _seen_code[id(each)] = each
