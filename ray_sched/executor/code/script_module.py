"""The script of the running call: the definitions of its function, and those that its arguments add.

`code/definitions.py` describes how they are sent. They are attributes of the executor's `__main__`, so
`pickle` finds them by name, as in a worker of `ProcessPoolExecutor`.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Iterable, Sequence
from types import ModuleType
from typing import Any, Final, NamedTuple

from ray_sched.code.definitions import DIGEST_AT, DIGEST_BYTES
from ray_sched.core.bounded_dict import BoundedDict
from ray_sched.runtime import nesting
from ray_sched.serialization import unpickling
from ray_sched.serialization.unpickling import SentCode

MAX_VERSIONS: Final = 32


class _Version(NamedTuple):
    """Definitions that an argument has brought."""

    objects: Any
    code: SentCode
    stamps: dict[str, bytes]
    """A hash for each global variable that they use, and that the function does not have."""


def _loaded(body: bytes, buffers: Iterable[Any], code: SentCode, stamps: dict[str, bytes]) -> _Version:
    with unpickling.recording(code):
        return _Version(unpickling.load_with_code(body, buffers), code, stamps)


class FunctionScript:
    """The script of a loaded function. `is_private`: only the function's own program calls it."""

    def __init__(self, code: SentCode, *, is_private: bool) -> None:
        self.code = code
        self.of_call = (code,) if is_private and code.namespace is not None else ()
        """The function's code, if it is as recent as each call. Clients up to 0.6 mark no namespace."""
        self.namespace = {} if code.namespace is None else code.namespace
        self._own_variables = frozenset(self.namespace)
        self._stamps: dict[str, bytes] = {}
        self._versions = BoundedDict[bytes, _Version](MAX_VERSIONS)

    def add(self, body: bytes, buffers: Iterable[Any], is_alone: Callable[[], bool]) -> _Version:
        """Add the definitions of an argument, unless they are there. Raises what unpickling raises.

        The function's own variables stay as they are. Others are replaced if the program has changed them.
        If calls overlap, that would change the values of an earlier one. So the definitions then get global
        variables of their own.
        """
        digest = body[DIGEST_AT : DIGEST_AT + DIGEST_BYTES]
        if (known := self._versions.get(digest)) and known.stamps.items() <= self._stamps.items():
            unpickling.restore_unless_of_call(known.code.classes)
            return known
        sent = pickle.loads(memoryview(body)[DIGEST_AT + DIGEST_BYTES :])
        stamps = {name: stamp for name, stamp in sent.items() if name not in self._own_variables}
        same = {name for name in stamps if self._stamps.get(name) == stamps[name] and name in self.namespace}
        changed = stamps.keys() - same
        if not self._stamps.keys().isdisjoint(changed) and not is_alone():
            return _loaded(body, buffers, SentCode(), stamps)
        for name in changed:
            self._stamps.pop(name, None)  # in case the load fails
        code = SentCode(namespace=self.namespace, kept_variables=self._own_variables | same)
        version = self._versions[digest] = _loaded(body, buffers, code, stamps)
        self._stamps.update(stamps)
        self._forget_outdated()
        return version

    def _forget_outdated(self) -> None:
        """Free the versions whose variables were replaced. They may have large objects."""
        for digest, version in [*self._versions.items()]:
            if not version.stamps.items() <= self._stamps.items():
                self._versions.pop(digest, None)


class RunningScript(unpickling.Script):
    """Finds the script of the call for which a thread works.

    Args:
        of_function: Returns the script of a loaded function.
        has_one_call: Returns whether the process has no other call that has started.
    """

    def __init__(
        self, of_function: Callable[[str], FunctionScript | None], has_one_call: Callable[[], bool]
    ) -> None:
        self._of_function = of_function
        self._has_one_call = has_one_call

    def install(self) -> None:
        """Take the place of Ray's main module."""
        self._replaced = sys.modules["__main__"]
        main = sys.modules["__main__"] = ModuleType("__main__")
        vars(main).update({name: getattr(self._replaced, name, None) for name in ("__file__", "__spec__")})
        vars(main)["__getattr__"] = self._attribute
        unpickling.script = self

    def _attribute(self, name: str) -> Any:
        found = self.find(name)
        if found is None and (request := nesting.current_request()) is not None:
            of_arguments = [code.of_script for code in request.definitions]
            found = next((each[name] for each in (*of_arguments, request.of_script) if name in each), None)
        if found is None:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        return found

    def _current(self) -> tuple[Any, FunctionScript | None]:
        request = nesting.current_request()
        return request, None if request is None else self._of_function(request.function)

    def namespace(self) -> dict[str, Any] | None:
        _, script = self._current()
        return {} if script is None else script.namespace

    def find(self, path: str) -> Any:
        _, script = self._current()
        return None if script is None else script.code.of_script.get(path)

    def add(self, path: str, obj: Any) -> None:
        if (request := nesting.current_request()) is not None:
            request.of_script = {**request.of_script, path: obj}

    def code_of_call(self) -> Sequence[SentCode]:
        request, script = self._current()
        return () if script is None else (*script.of_call, *request.definitions)

    def load_definitions(self, body: bytes, buffers: Iterable[Any]) -> Any:
        request, script = self._current()
        if script is None:
            return super().load_definitions(body, buffers)
        version = script.add(body, buffers, self._has_one_call)
        request.definitions = (*request.definitions, version.code)
        return version.objects
