"""Makes the functions and classes of a client's script attributes of the executor's `__main__`.

So `pickle` finds them by name, as in a worker of `ProcessPoolExecutor`. They are sent with each function and
argument, and differ from call to call. So the module looks each attribute up in the running call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from ray_sched.runtime import nesting
from ray_sched.serialization import unpickling


class ScriptModule(ModuleType):
    """The replacement of `__main__`.

    `of_function` returns the script's objects that were pickled with a loaded function, by name.
    """

    def __init__(self, of_function: Callable[[str], Mapping[str, Any]]) -> None:
        super().__init__("__main__")
        self.__of_function = of_function

    def install(self) -> None:
        """Take the place of Ray's main module."""
        replaced = self.__replaced = sys.modules["__main__"]
        vars(self).update({name: getattr(replaced, name, None) for name in ("__file__", "__spec__")})
        sys.modules["__main__"] = self
        unpickling.find_in_script = self.__find_in_function
        unpickling.add_to_script = _add_to_call

    def __getattr__(self, name: str) -> Any:
        found = self.__find_in_function(name)
        if found is None and (request := nesting.current_request()) is not None:
            found = request.of_script.get(name)
        if found is None:
            raise AttributeError(f"module '__main__' has no attribute {name!r}")
        return found

    def __find_in_function(self, name: str) -> Any:
        request = nesting.current_request()
        return None if request is None else self.__of_function(request.function).get(name)


def _add_to_call(name: str, obj: Any) -> None:
    if (request := nesting.current_request()) is not None:
        request.of_script = {**request.of_script, name: obj}
