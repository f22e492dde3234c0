"""Makes a call run the code that the program has loaded, although executors import its source files.

The two differ if a file is edited after its import, or if a tool such as `%autoreload` patches functions.

1. A function that its file does not have is sent as variables: its code together with its default values.
2. If there is such a function, or a file has changed since the program started, no definition is trusted.
   Each one is sent with a checksum, and an executor that has another one warns. If no checksum can
   show that a definition is the same, the client warns of each edited file on which it depends.

Correctness depends only on the second rule. The first one makes warnings rare.
"""

from __future__ import annotations

import ast
import copy
import importlib.util
import io
import re
import sys
import threading
import zipfile
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property, lru_cache
from importlib.machinery import SourceFileLoader
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched.code import sources
from ray_sched.code.bindings import MISSING, UNIT, Place, parts_of
from ray_sched.code.byte_code import codes_in, uses_of
from ray_sched.code.captured import (
    ACCESSORS,
    Captured,
    HasFunction,
    attribute_of,
    is_code,
    is_imported,
    is_setting,
    is_special,
    members_of,
)
from ray_sched.code.hashes import describe_code, short_hash_of, shortened
from ray_sched.code.import_log import import_of
from ray_sched.runtime.program_warnings import warn
from ray_sched.runtime.served import Served
from ray_sched.serialization import pickling
from ray_sched.serialization.lazy_annotations import attributes_as_text
from ray_sched.serialization.own_modules import is_own

IsSent = Callable[[Place, Any], bool]
"""Returns whether a value is sent as the variable at a place."""
_MODEL_FIELDS: Final = ("__pydantic_fields__", "model_fields")
_FIELDS: Final = (*_MODEL_FIELDS, "_member_map_", "__match_args__", "__attrs_attrs__")
"""Where pydantic, enums, dataclasses and attrs keep what a class statement declares."""
_DECLARATIONS: Final = ("__annotations__", "__pydantic_decorators__")
"""Members that are compared as text: the annotations, and the arguments of pydantic's validators."""
_LOCKS: Final = (type(threading.Lock()), type(threading.RLock()))
_IDENTITIES: Final = re.compile(r" at 0x[0-9a-f]+|cls_ref='[^']*'")


class _SourceFile:
    """A module as executors have it. Raises SyntaxError and ValueError."""

    def __init__(self, source: bytes) -> None:
        tree = ast.parse(source)
        module = compile(tree, "<source>", "exec", dont_inherit=True)
        self._module = module
        self.names = module.co_names
        codes = {(code.co_name, code.co_firstlineno): code for code in codes_in(module)}
        self._codes = defaultdict[tuple[Any, ...], list[CodeType]](list)
        """By a function's qualified name, its number of defaults, and its keywords that have one."""
        for path, node in _functions_in(tree, ""):
            line = min(each.lineno for each in [node, *node.decorator_list])
            pairs = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
            keywords = [each.arg for each, default in pairs if default]
            if code := codes.get((node.name, line)):  # the compiler drops unreachable code
                self._codes[(path, len(node.args.defaults), *keywords)].append(code)

    @cached_property
    def imports(self) -> set[str]:
        """The names of all that the file imports. They may be relative, and some are not modules."""
        names = set()
        for module, paths in uses_of(self._module).imports:
            names.add(module)
            names.update(f"{module.removesuffix('.')}.{path[0]}" for path in paths if path)
        return names

    def has(self, function: FunctionType) -> bool:
        """Return whether the file defines a function with this name, code and optional parameters."""
        key = function.__qualname__, len(function.__defaults__ or ()), *(function.__kwdefaults__ or ())
        codes = self._codes.get(key, [])
        return function.__code__ in codes or behavior_of(function.__code__) in map(behavior_of, codes)


def _functions_in(parent: ast.AST, prefix: str) -> Iterator[tuple[str, Any]]:
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield prefix + node.name, node
        elif isinstance(node, ast.ClassDef):
            yield from _functions_in(node, f"{prefix}{node.name}.")
        elif not isinstance(node, ast.expr):
            yield from _functions_in(node, prefix)


def with_changed_code(found: Captured) -> Captured:
    """Return `found` with the changed functions (rule 1 above) and the checksums (rule 2) added to a copy."""
    if not found.definitions:
        return found
    files = sources.current()
    changed = {place: owner for place, owner in found.owners.items() if _is_changed(owner, files)}
    if not changed and not files.edited:
        return found
    if pickling.executors_python:
        edited = _edited_sources({place.module for place, _ in found.definitions}, files)
        _warn_of(edited | {place.module for place in changed}, "code for another version of Python")
        return found
    opaque = {place.module for place, value in found.definitions if _is_opaque(value)}
    _warn_of(_edited_sources(opaque, files), "classes that a framework builds, such as an ORM's models,")
    captured = copy.copy(found)
    captured.variables = found.variables | {
        place._replace(name=name): getattr(function, name)
        for place, function in changed.items()
        for name in UNIT
    }
    captured.checksums = _checksums_of(captured, files)
    return captured


def _warn_of(modules: set[str], what: str) -> None:
    for module in sorted(modules):
        warn(
            f"{sys.modules[module].__file__} has changed since the program started, and {what} cannot be "
            "compared with it, so calls may return other results: restart the program"
        )


def _edited_sources(modules: set[str], files: sources.Sources) -> set[str]:
    """Return the edited ones among these modules and those that they import, directly or indirectly."""
    seen = set[str]()
    left = [*modules]
    while left:
        if (module := left.pop()) in seen or module not in sys.modules or not is_own(module):
            continue
        seen.add(module)
        left += _imported_by(module, files)
    return {module for module in seen if _path_of(module) in files.edited}


def _imported_by(module: str, files: sources.Sources) -> Iterator[str]:
    source = _source_of(module, files)
    for name in source.imports if source else ():
        with suppress(ImportError):  # a relative import outside of a package
            yield importlib.util.resolve_name(name, sys.modules[module].__package__)


def warn_of_unpicklable(variables: Mapping[Place, Any]) -> set[str]:
    """Warn if executors create these variables from other files than the program. Return their modules."""
    warned: set[str] = set()
    if not variables or not (files := sources.current()).edited:
        return warned
    # A lock has only its type, which executors check.
    places = {place.module: place for place, value in variables.items() if type(value) not in _LOCKS}
    for place in places.values():
        for module in _edited_since_import(place.module, files):
            warn(
                f"{sys.modules[module].__file__} has changed since it was imported, and {place} cannot be "
                "pickled, so calls may see another value: use importlib.reload on the module and those that "
                "import it, or restart the program"
            )
            warned.add(place.module)
    return warned


def _edited_since_import(first: str, files: sources.Sources) -> list[str]:
    """Like `_edited_sources`, without the edits that a module and all its importers have loaded."""
    read_ns: dict[str, int] = {}
    left = [(import_of(first).time_ns, first)]
    while left:
        importer_ns, module = left.pop()
        since_ns = min(importer_ns, import_of(module).time_ns)
        if module in sys.modules and is_own(module) and since_ns < read_ns.get(module, since_ns + 1):
            read_ns[module] = since_ns
            left += [(since_ns, name) for name in _imported_by(module, files)]
    edited = [module for module in sorted(read_ns) if _path_of(module) in files.edited]
    return [module for module in edited if sources.written_ns(module) > read_ns[module]]


def _is_opaque(cls: Any) -> bool:
    """Return whether a framework, such as an ORM, keeps state of a class that its checksum cannot cover."""
    if not issubclass(type(cls), type):
        return False
    members = {name: each for name, each in members_of(cls).items() if not is_special(name)}
    if any(
        hasattr(type(each), "__get__")
        and _has_installed_type(each)
        and not _has_code(each)
        and not _is_generated_method(cls, name)
        for name, each in members.items()
    ):
        return True  # the pickle of a field may have only its name
    is_model = any(name in vars(cls) for name in _MODEL_FIELDS)
    return _has_installed_type(cls) and not is_model and bool(members.keys() - _parts_of_class(cls).keys())


def _is_generated_method(cls: type, name: str) -> bool:
    """Return whether a descriptor only stands for a method, as scikit-learn's `set_fit_request` does."""
    with suppress(Exception):
        return type(getattr(cls, name)) is FunctionType
    return False


def _has_installed_type(value: Any) -> bool:
    package = str(type(value).__module__).partition(".")[0]
    return not is_own(package) and package not in sys.stdlib_module_names and package != "typing_extensions"


def _is_changed(owner: Any, files: sources.Sources) -> bool:
    if (
        type(owner) is not FunctionType
        or (source := _source_of(owner.__globals__.get("__name__"), files)) is None
    ):
        return False
    # A decorator makes its wrappers and its generated methods again on executors.
    is_generated = owner.__code__.co_filename.startswith("<") and owner.__name__.startswith("__")
    is_wrapper = owner.__closure__ and owner.__code__.co_name != owner.__name__
    return not (is_generated or is_wrapper or source.has(owner))


def _checksums_of(captured: Captured, files: sources.Sources) -> dict[Place, set[str]]:
    def is_sent(place: Place, value: Any) -> bool:
        sent = captured.variables.get(place, MISSING)
        return sent is not MISSING and (sent is value or short_hash_of(sent) == short_hash_of(value))

    checksums = defaultdict[Place, set[str]](set)
    classes = {place for place, value in captured.definitions if issubclass(type(value), type)}
    for place, value in captured.definitions:
        source = _source_of(place.module, files)
        if source is None and _path_of(place.module) not in files.edited:
            continue
        is_method = type(value) is FunctionType and place._replace(owner=_class_of(value)) in classes
        is_builtin = value is MISSING and (source is None or place.owner not in source.names)
        if not is_method and not is_builtin:  # these would only make each argument larger
            checksums[place].add(checksum_of(value, place, is_sent))
    return checksums


def _class_of(method: FunctionType) -> str:
    return method.__qualname__.rpartition(".")[0]


def _path_of(module: str) -> str:
    """Return the name of a module's file in the archive."""
    is_package = hasattr(sys.modules.get(module), "__path__")
    return module.replace(".", "/") + ("/__init__.py" if is_package else ".py")


def _source_of(module: Any, files: sources.Sources) -> _SourceFile | None:
    """Return a module's file; None if there is none, or an import hook such as pytest's has compiled it."""
    loader = getattr(sys.modules.get(module), "__loader__", None)
    if getattr(type(loader), "source_to_code", None) is not SourceFileLoader.source_to_code:
        return None
    return _read(files.archive, _path_of(module))


@lru_cache(maxsize=1024)
def _read(archive: bytes, path: str) -> _SourceFile | None:
    try:
        with zipfile.ZipFile(io.BytesIO(archive)) as files:
            return _SourceFile(files.read(path))
    except (KeyError, SyntaxError, ValueError, zipfile.BadZipFile):  # executors use a copy of the code
        return None


def checksum_of(value: Any, place: Place, is_sent: IsSent) -> str:
    """Return the checksum of the definition whose path is `place.owner`.

    Both sides compute it from their live objects. It covers code, default values, decorators, closures, base
    classes and members. A part that is sent as a variable counts only by its name, because the executor has
    set it, and calls may change it.
    """
    return shortened(repr(_Outliner(place.module, is_sent).outline(value, place.owner)))


def behavior_of(code: CodeType) -> object:
    """Return a value that is equal for code that does the same, whatever its file and lines."""
    return describe_code(code), [
        (each.co_argcount, each.co_posonlyargcount, each.co_kwonlyargcount, each.co_exceptiontable)
        for each in codes_in(code)
    ]


class _Outliner:
    def __init__(self, module: str, is_sent: IsSent) -> None:
        self._module = module
        self._is_sent = is_sent
        self._seen: dict[int, tuple[Any, str]] = {}
        """By id: an object and its hash, or its path while it is being outlined."""

    def outline(self, value: Any, path: str) -> object:
        """Return texts that describe a value. Equal copies of a function get the same ones."""
        kind = type(value)
        if value is MISSING:
            return None
        if issubclass(kind, Enum):
            return short_hash_of((value.name, value.value))
        has_own_checksum = issubclass(kind, type) and self._seen and "<" not in value.__qualname__
        # The generated functions of a named tuple name a module that does not exist.
        is_installed = is_imported(value) and attribute_of(value, "__module__") in sys.modules
        if has_own_checksum or issubclass(kind, ModuleType) or is_installed or not _has_code(value):
            return kind.__name__, short_hash_of(value)
        if id(value) not in self._seen:
            self._seen[id(value)] = value, path
            head, parts = _take_apart(value)
            outlines = [(name, self._outline_part(path, name, parts[name])) for name in sorted(parts)]
            self._seen[id(value)] = value, shortened(repr((head, outlines)))
        return self._seen[id(value)][1]

    def _outline_part(self, path: str, name: str, value: Any) -> object:
        if self._is_sent(Place(self._module, path, name), value):
            return "sent"
        if type(value) is staticmethod:  # its function has the path of the member
            return "static", self.outline(value.__func__, f"{path}.{name}")
        return self.outline(value, f"{path}.{name}")


def _has_code(value: Any) -> bool:
    return is_code(value) or bool(_wrapped_by(value))


def _wrapped_by(value: Any) -> dict[str, Any]:
    inner = {name: attribute_of(value, name) for name in ("__wrapped__", *ACCESSORS)}
    return {name: each for name, each in inner.items() if is_code(each)}


def _take_apart(value: Any) -> tuple[object, dict[str, Any]]:
    """Return what describes a function, a class or a decorator's object itself, and its parts by name."""
    kind = type(value)
    if issubclass(kind, type):
        return "class", _parts_of_class(value)
    if issubclass(kind, HasFunction):
        return "remote", {"function": value.function}
    if kind is Served or pickling.is_generic(value):  # the rest is their state, or is sent
        return kind.__name__, _wrapped_by(value)
    if kind is FunctionType:
        # `%autoreload` puts one decorator's code into another's wrapper, which keeps its global variables.
        uses = uses_of(value.__code__)
        needs_module = uses.global_paths or uses.imports or uses.stores
        head: object = behavior_of(value.__code__), value.__globals__.get("__name__") if needs_module else ""
        parts = parts_of(value)
    else:
        head = kind.__name__
        parts = getattr(value, "__dict__", {})
    return head, {name: each for name, each in parts.items() if not is_special(name)} | _wrapped_by(value)


def _parts_of_class(cls: type) -> dict[str, Any]:
    parts: dict[str, Any] = {f"base {index}": base for index, base in enumerate((type(cls), *cls.__bases__))}
    members = members_of(cls)
    with suppress(Exception):
        members |= attributes_as_text(cls)
    for name, member in members.items():
        if name == "__private_attributes__":  # pydantic also caches something in them
            parts[name] = [
                (key, attribute_of(each, "default"), attribute_of(each, "default_factory"))
                for key, each in member.items()
            ]
        elif name in _DECLARATIONS:
            if member:  # reading the annotations of a class adds an empty dictionary
                parts[name] = _IDENTITIES.sub("", repr(member))
        elif name in _FIELDS and type(member) is dict:
            parts.update({f"field {key}": each for key, each in member.items()})
        elif name in _FIELDS or is_setting(cls, name, member) or _has_code(member):
            parts[name] = member
    return parts
