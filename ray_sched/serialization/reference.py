"""`CloudburstReference`: an argument that refers to a store key. Executors substitute the key's value.

Programs of Cloudburst pickle a reference by the name of its class,
`cloudburst.shared.reference.CloudburstReference`. If that package is installed, its class is used. Otherwise
this module registers a class of its own under that name, in `sys.modules`. The packages above it are
registered as namespace packages, so that the real ones are still found if they are added to the path later.

A process has one such class, whichever program's modules it has loaded, and always pickles it by name. A
process that unpickles references has to import this module.
"""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec, PathFinder
from types import ModuleType
from typing import Any

PACKAGE = "cloudburst"
MODULE = f"{PACKAGE}.shared.reference"


class CloudburstReference:
    """A reference to the value of `key`. With `deserialize=False`, the function receives the raw bytes.

    Each call receives its own copy. With `copy=False`, you promise that no call modifies the value. An
    executor then keeps the object loaded until the stored value changes.
    """

    copy = True

    def __init__(self, key: str, deserialize: bool = True, *, copy: bool = True) -> None:
        self.key = key
        self.deserialize = deserialize
        if not copy:  # other references pickle to the same bytes as Cloudburst's
            self.copy = False

    def __eq__(self, other: object) -> bool:
        return isinstance(other, CloudburstReference) and vars(other) == vars(self)

    def __hash__(self) -> int:
        return hash((self.key, self.deserialize))

    def __repr__(self) -> str:
        copy = "" if self.copy else ", copy=False"
        return f"CloudburstReference({self.key!r}, deserialize={self.deserialize}{copy})"


class _Package(ModuleType):
    """An empty package that looks its modules up on the path at the time of each import."""

    @property
    def __path__(self) -> list[str]:  # type: ignore[override]
        parent = self.__name__.rpartition(".")[0]
        spec = PathFinder.find_spec(self.__name__, sys.modules[parent].__path__ if parent else None)
        return list(spec.submodule_search_locations or ()) if spec else []


def _module() -> Any:
    """Return Cloudburst's module, or register an empty one under its name."""
    try:
        return importlib.import_module(MODULE)
    except Exception:  # a package with this name may be any code
        _register(_Package(PACKAGE))
        _register(_Package(f"{PACKAGE}.shared"))
        return _register(ModuleType(MODULE, __doc__))


def restore() -> None:
    """Give the class its name again, after another package `cloudburst` has replaced that of the process."""
    _module().CloudburstReference = CloudburstReference


def _register(module: ModuleType) -> ModuleType:
    """Make a module importable, unless one of its name is imported already. Returns the one that is."""
    name = module.__name__
    if name not in sys.modules:
        module.__spec__ = ModuleSpec(name, None, is_package=isinstance(module, _Package))
        sys.modules[name] = module
        parent, _, leaf = name.rpartition(".")
        if parent:
            setattr(sys.modules[parent], leaf, module)
    return sys.modules[name]


def _extend(cls: Any) -> None:
    """Give Cloudburst's class the parameter `copy`, and a default for `deserialize`."""
    initialize = cls.__init__

    def extended(self: Any, key: str, deserialize: bool = True, *, copy: bool = True) -> None:
        initialize(self, key, deserialize)
        if not copy:
            self.copy = False

    cls.__init__ = extended
    cls.copy = True


CloudburstReference.__module__ = MODULE
CloudburstReference = vars(_module()).setdefault("CloudburstReference", CloudburstReference)  # type: ignore[misc]
if not hasattr(CloudburstReference, "copy"):
    _extend(CloudburstReference)
