"""Makes the functions and classes of a script work like those of a module. Start reading here.

A script has no file that executors could import. So its *definitions*, the functions and classes with the
global variables that they use, are pickled. Each call then has one copy of the script:

1. A function is pickled with the definitions that it refers to (`function_code.py`). An executor keeps them
   loaded. They are the script of all calls of that function.
2. An argument only names its definitions. They precede it as a pickle of their own, which this module builds
   once for each version. So do the variables that they use in the program's modules (`variables.py`).
3. An executor adds each version of these definitions once to the function's script. They share its global
   variables from then on (`executor/code/script_module.py`).
4. Futures and shared values were pickled before the call, so they contain outdated code. Each knows which
   definitions it may contain, and a call that takes it sends these as in step 2.
5. A pickle with code never changes the definitions of the running call (`serialization/unpickling.py`).

A process that knows nothing of this, such as a Cloudburst executor, can load all these pickles.

The script belongs to a version of a function, and not to the whole program. So calls with different values
can overlap in one process, and variables that share an object stay in one pickle.
"""

from __future__ import annotations

import enum
import inspect
import pickle
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from types import CellType, CodeType, FunctionType, ModuleType
from typing import Any, Final

from ray_sched import pickling
from ray_sched.blobs import own_files
from ray_sched.blobs.shared_files import digest
from ray_sched.code import sources, variables
from ray_sched.code.byte_code import codes_in, uses_of
from ray_sched.code.captured import CACHED, CONSTANTS, SMALL_BYTES, Captured, Place, is_code, parts_of
from ray_sched.code.changed_code import with_changed_code
from ray_sched.code.contents import Contents, checksum_of, count_assignments
from ray_sched.code.hashes import describe_code
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.pickling import PickledCall
from ray_sched.runtime import placeholders
from ray_sched.serialization import arrays, own_modules, unpickling

MAX_VERSIONS: Final = 100
MAX_TEMPLATES: Final = 10_000
LARGE_BYTES: Final = 1 << 20
"""Only the latest definitions of this size are kept, because the program may have deleted their data."""
DIGEST_AT: Final = len(unpickling.DEFINITIONS) + len(pickling.bytes_opcode(b""))
"""Where a pickle of definitions has its hash. The pickle of their `stamps` follows."""
DIGEST_BYTES: Final = len(digest(b""))
_LOAD: Final = pickling.function_opcodes(unpickling.load, pickle.loads)
_OF_HANDLES: Final = placeholders.__name__.encode(), b"ray_sched.client."
"""The pickles of futures and shared values name these modules."""
_COMPREHENSIONS: Final = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")

ReachedCode = frozenset[Any]
"""The functions and classes of the program that a result or a shared value may contain."""

_generation = 0
_large_checks: Final = Counter[str]()


def definition_at(position: int) -> Any:
    """Stands for the function that returns a definition of an argument. It is the first entry of the memo."""
    raise NotImplementedError


def expire_hashes() -> None:
    """Let the next arguments check the large variables of modules for changes in place.

    An argument has only the hashes of these. A check for each item of a map would take too long, so this is
    called for each `submit`, `map` and joblib loop, and when a function is pickled.
    """
    global _generation
    _generation += 1


def prepare(pickler: pickling.ByName, captured: Captured, sent: Mapping[str, bytes]) -> None:
    """Set up the pickler for a function or for definitions. `sent` are their variables in modules."""
    pickler.references = variables.references_of(captured, sent)
    pickler.namespace = unpickling.script.namespace()
    cached = [each for each in captured.cached if type(each) is CACHED and not pickling.home_of(each)]
    pickler.cache_keys = {id(each): _cache_key(each) for each in cached}


def _cache_key(cached: Any) -> str:
    """Return a hash of all that a cached function depends on; "" if it may have side effects on variables."""
    captured = Captured(cached)
    if not captured.is_constant or any(uses_of(each.__code__).stored_globals for each in captured.functions):
        return ""
    codes = [describe_code(each.__code__) for each in captured.functions]
    program = sources.current()
    parts = cached, codes, captured.values, program.run, program.digest
    return checksum_of([parts]).hex()


# --- the definitions of an argument ---


class Definitions:
    """One version of the definitions in an argument, and of the variables that its code uses in modules.

    `named` are the definitions that the argument names by position. `others` is the rest of its code.
    Raises what pickling them raises.
    """

    def __init__(self, named: Sequence[Any], others: Sequence[Any]) -> None:
        self._sources = sources.version()
        self._generation = _generation
        captured = self.captured = with_changed_code(_captured_by([*named, *others]))
        sent = self._variables_of_modules()
        self.prefix = variables.prefix_for(sent) if sent else b""
        """The start of a pickle that sets the variables of modules."""
        self.references = variables.references_of(captured, sent)
        hashed = [Place.parse(name) for name in sent if variables.is_too_large(sent[name])]
        too_large = {id(captured.variables[place]) for place in hashed}
        mutable = [*captured.small, *captured.not_small]
        self._contents = Contents(each for each in mutable if id(each) not in too_large)
        self._hashed = Contents(each for each in mutable if id(each) in too_large)
        of_modules = {*map(id, captured.variables.values())}
        self.objects = {*map(id, filter(_has_identity, mutable))} - of_modules
        """The ids of the mutable objects that are pickled with the definitions."""
        self.buffers: list[memoryview] = []
        self.pickled = self._pickle(tuple(named), sent) if named else b""
        self.size = len(self.pickled) + sum(map(len, self.buffers))
        self.is_reusable = not captured.remote and not any(name in self.pickled for name in _OF_HANDLES)
        """False if they refer to a remote function, a future or a shared value. Each call pickles these."""

    def _variables_of_modules(self) -> dict[str, bytes]:
        if unpickling.program_modules is not None:  # a nested call must not undo what its program has sent
            return {}
        return variables.pickle_variables(self.captured, max_bytes=SMALL_BYTES)

    def _pickle(self, named: tuple[Any, ...], sent: Mapping[str, bytes]) -> bytes:
        pickler = pickling.ByName(5, pickling.collecting(self.buffers))
        prepare(pickler, self.captured, sent)
        with placeholders.using(pickling.met_code, None):
            body = pickler.dumps(named.__getitem__)
        stamps = pickle.dumps(self._stamps(), 5)
        version = digest(stamps + body + checksum_of([*map(pickle.PickleBuffer, self.buffers)]))
        return unpickling.DEFINITIONS + pickling.bytes_opcode(version.encode() + stamps) + pickle.POP + body

    def _stamps(self) -> dict[str, bytes]:
        """Return a hash for each global variable of the script. Executors replace those that have changed."""
        script, run = id(unpickling.script.namespace()), sources.current().run
        assignments = count_assignments(self.captured)
        return {
            name: checksum_of([run, assignments.get((owner, name)), value, _state_of(value)])[:8]
            for (owner, name), value in self.captured.assigned.items()
            if owner == script
        }

    def is_current(self) -> bool:
        """Return whether the program still has this version."""
        generation = _generation  # another thread may raise it during the check
        if self._generation == generation and own_files.unchanged.get() is not None:
            return True
        if not (self.captured.is_same() and self._sources == sources.version() and self._contents.is_same()):
            return False
        if self._generation != generation:
            if not self._hashed.is_same():
                return False
            self.captured.count_checks(_large_checks)
            self._generation = generation
        return True

    def before_argument(self) -> bytes:
        """Return the start of a pickle that sets the variables, and puts the definitions into its memo."""
        if not self.pickled:
            return self.prefix
        buffers = pickle.MARK + pickle.NEXT_BUFFER * len(self.buffers) + pickle.TUPLE if self.buffers else b""
        return (
            self.prefix + loading(pickling.bytes_opcode(self.pickled) + buffers) + pickle.MEMOIZE + pickle.POP
        )


def loading(arguments: bytes) -> bytes:
    """Return the opcodes that push the result of `unpickling.load`. `arguments` are opcodes."""
    return _LOAD + pickle.MARK + arguments + pickle.TUPLE + pickle.REDUCE


def _has_identity(value: Any) -> bool:
    """Return whether code could tell an object from its copy. For a date or a path, it would not try."""
    kind: Any = type(value)
    is_value = kind.__hash__ not in (None, object.__hash__) and not own_modules.is_own(str(kind.__module__))
    return not is_value and not issubclass(kind, enum.Enum)


def _captured_by(code: Sequence[Any]) -> Captured:
    # The pickler also meets the modules that a function refers to. The walk knows which of their variables
    # that function uses.
    captured = Captured(*filter(callable, code))
    reached = {id(value) for _, value in captured.values}
    modules = [each for each in code if not callable(each) and id(each) not in reached]
    return Captured(*captured.roots, *modules) if modules else captured


def _state_of(value: Any) -> Any:
    """Return what a function has besides its identity."""
    if type(value) is CACHED:
        return Captured(value).values
    return (id(value.__code__), parts_of(value)) if type(value) is FunctionType else None


_versions: Final = BoundedDict[tuple[Any, ...], Definitions](MAX_VERSIONS)


def definitions_for(named: Sequence[Any], others: Sequence[Any] = ()) -> Definitions:
    """Return the current version of some definitions. Raises what pickling them raises."""
    key = len(named), *map(id, named), *map(id, others)  # a version keeps these objects
    if (known := _versions.get(key)) is not None and known.is_current():
        return known
    made = Definitions(named, others)
    if made.size >= LARGE_BYTES:
        for each in [each for each, version in [*_versions.items()] if version.size >= LARGE_BYTES]:
            _versions.pop(each, None)
    # The closures of modules are new for each call, and would only displace other entries.
    has_closure = any(type(each) is FunctionType and "<" in each.__qualname__ for each in others)
    if made.is_reusable and not has_closure:
        _versions[key] = made
    return made


_templates: Final = BoundedDict[tuple[CodeType, int], FunctionType](MAX_TEMPLATES)


def _template(code: CodeType, namespace: dict[str, Any]) -> FunctionType:
    """Return the function that stands for all closures and lambdas with this code. Its cells are empty."""
    if (template := _templates.get(key := (code, id(namespace)))) is None:
        template = FunctionType(code, namespace, None, None, tuple(CellType() for _ in code.co_freevars))
        if unpickling.program_modules is None:  # an executor must be able to free its namespaces
            _templates[key] = template
    return template


# --- pickling arguments ---


class ArgumentNames:
    """Names the script's definitions in the pickles of a `ByName`, and collects all of the program's code."""

    def __init__(self) -> None:
        self.named: list[Any] = []
        self.others: list[Any] = []
        self._positions: dict[int, int] = {}
        self._namespace = unpickling.script.namespace()

    def is_definition(self, obj: Any) -> bool:
        """Return whether an object is a class or function that an executor can only get from a pickle."""
        if type(obj) is CACHED or (type(obj) is FunctionType and obj not in pickling.made_by):
            is_of_script = getattr(obj, "__globals__", None) is self._namespace
            return is_of_script or (obj.__module__ == "__main__" and pickling.is_named(obj))
        return issubclass(type(obj), type) and obj.__module__ == "__main__"

    def reduce(self, definition: Any, pickler: pickling.ByName) -> Any:
        """Return the reduce value for a definition. A closure keeps its own values."""
        if type(definition) is not FunctionType or pickling.is_named(definition):
            return self._name(definition).__reduce__()
        template = self._name(_template(definition.__code__, definition.__globals__))
        reduced = pickling.ByName.reducer_override(pickler, definition)
        return pickling.with_globals(PickledCall(getattr, template, "__globals__"), reduced)

    def _name(self, definition: Any) -> PickledCall:
        if (position := self._positions.setdefault(id(definition), len(self.named))) == len(self.named):
            self.named.append(definition)
        pickling.note_code(definition)
        return PickledCall(definition_at, position)

    def note(self, obj: Any) -> None:
        """Collect an object if it is code of the program, whose variables have to be sent."""
        if issubclass(type(obj), (type, FunctionType, ModuleType, CACHED)):
            module = getattr(obj, "__name__" if isinstance(obj, ModuleType) else "__module__", None)
            if isinstance(module, str) and own_modules.is_own(module):
                self.others.append(obj)


class _HasDefinitionError(Exception):
    """Ends a pickle that has begun without `definition_at` in its memo."""


class _ArgumentPickler(pickling.ByName):
    """Pickles an argument. With a `namespace`, it contains its definitions instead of their names."""

    def __init__(self, protocol: int, buffers: list[memoryview] | None) -> None:
        super().__init__(protocol, pickling.collecting(buffers))
        self.names = ArgumentNames()
        self.has_table = False

    def reducer_override(self, obj: Any) -> Any:
        if not is_code(obj):
            return super().reducer_override(obj)
        if has_defaults_by_value(obj):
            self.references = {**self.references, **Definitions((), [obj]).references}
        if self.namespace is not None or not self.names.is_definition(obj):
            self.names.note(obj)
            return super().reducer_override(obj)
        if not self.has_table:
            raise _HasDefinitionError
        return self.names.reduce(obj, self)


def has_defaults_by_value(function: Any) -> bool:
    """Return whether an object is a closure with default values that may be variables of a module."""
    if type(function) is not FunctionType or not own_modules.tops() or pickling.is_named(function):
        return False
    defaults = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    is_own = own_modules.is_own(function.__module__ or "builtins")
    return is_own and not CONSTANTS.issuperset(map(type, defaults)) and not pickling.home_of(function)


def _dumps_argument(obj: Any, protocol: int, buffers: list[memoryview] | None) -> bytes:
    pickler = _ArgumentPickler(protocol, buffers)
    try:
        body = pickler.dumps(obj)
    except _HasDefinitionError:
        pickler = _ArgumentPickler(protocol, buffers)
        pickler.has_table, pickler.memo = True, {id(definition_at): (0, definition_at)}
        body = pickler.dumps(obj)
    names = pickler.names
    if not names.named and not pickler.needs_modules:
        return body
    version = definitions_for(names.named, names.others)
    if not names.named:
        return version.prefix + body
    # An object in both the argument and a variable has to be in one pickle.
    is_separable = not version.objects or version.objects.isdisjoint(pickler.memo.copy())
    if is_separable and version.is_reusable and (buffers is not None or not version.buffers):
        if buffers is not None:
            buffers[:0] = version.buffers
        return version.before_argument() + body
    pickler = _ArgumentPickler(protocol, buffers)
    pickler.namespace, pickler.references = unpickling.script.namespace(), version.references
    return version.prefix + pickler.dumps(obj)


pickling.dumps_argument = _dumps_argument


# --- futures and shared values ---


def in_value(code: Iterable[Any]) -> ReachedCode:
    """Return the definitions whose current version a call needs if a value in its input has this code.

    Closures and local classes are replaced by what they have in common with their siblings. So the result is
    never larger than the program, even in a long chain of calls.
    """
    namespace, found = unpickling.script.namespace(), set[Any]()
    for each in code:
        if type(each) is frozenset:  # the code of an input
            found.update(each)
        elif issubclass(type(each), type) and not pickling.is_named(each):
            found.update(in_value(member for member in vars(each).values() if type(member) is FunctionType))
        elif type(each) is FunctionType and not pickling.is_named(each):
            found.update(_templates_for([each.__code__], each.__globals__, namespace))
        elif own_modules.is_own(str(each.__module__)):
            found.add(each)
    return frozenset(found)


def in_results(captured: Captured) -> ReachedCode:
    """Return what `in_value` does for the results of a function: its classes and inner functions."""
    namespace, found = unpickling.script.namespace(), set(in_value(captured.classes))
    for function in captured.functions:
        _, *inner = codes_in(function.__code__)
        found.update(_templates_for(filter(_is_function, inner), function.__globals__, namespace))
    return frozenset(found)


def _is_function(code: CodeType) -> bool:
    """Return False for the code of a class's body, or of a comprehension."""
    return bool(code.co_flags & inspect.CO_NEWLOCALS) and code.co_name not in _COMPREHENSIONS


def _templates_for(codes: Iterable[CodeType], variables: dict[str, Any], script: Any) -> list[FunctionType]:
    """Return the templates for those codes that use variables of the script or of the program's modules."""
    module = variables.get("__name__") or "builtins"
    if variables is not script and (module == "__main__" or not own_modules.is_own(module)):
        return []
    using = [code for code in codes if not variables.keys().isdisjoint(uses_of(code).global_paths)]
    return [_template(code, variables) for code in using]


_for_inputs: Final = BoundedDict[ReachedCode, tuple[Definitions | None, bytes]](MAX_VERSIONS)


def for_inputs(code: ReachedCode) -> bytes:
    """Return `Arguments.definitions` for a call whose futures and shared values may contain this code."""
    version, pickled = _for_inputs.get(code, (None, b""))
    if code not in _for_inputs or (version is not None and not version.is_current()):
        version, pickled = None, b""
        with suppress(Exception), placeholders.using(arrays.in_arguments, True):  # no input may have them
            version = _small_definitions(code)
            if version.is_reusable and version.size <= SMALL_BYTES:
                pickled = version.before_argument() + pickle.PROTO + b"\x04" + pickle.NONE + pickle.STOP
        _for_inputs[code] = version, pickled
    return pickled


def _small_definitions(code: Collection[Any]) -> Definitions:
    """Return the definitions that use no large variable. Each call would have to check and send that."""
    names = ArgumentNames()
    small = sorted((each for each in code if not Captured(each).not_small), key=id)
    named = [each for each in small if names.is_definition(each)]
    return Definitions(named, [each for each in small if not names.is_definition(each)])
