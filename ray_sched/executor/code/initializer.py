"""Runs a program's initializer, once in each of its processes: see `code/initializers.py`.

The global variables that it assigns or changes belong to the process from then on, as in a pool. The
program's values do not replace them, and nested calls do not send them.
"""

from __future__ import annotations

import sys
from typing import Any, Final

from ray_sched.code.bindings import Place
from ray_sched.code.captured import is_code, is_special
from ray_sched.code.namespaces import SentVariables
from ray_sched.core.catalog.registry import RUN
from ray_sched.errors import RaySchedError
from ray_sched.executor.code.mirror import CheckChange, Mirror
from ray_sched.executor.code.mirrored_variables import checksum
from ray_sched.executor.process.process_settings import ProgramSettings
from ray_sched.runtime import nesting
from ray_sched.runtime.remote_errors import describe, kind_of
from ray_sched.serialization import own_modules, pickler, pickling, unpickling
from ray_sched.wire import cloudburst_pb2 as cb
from ray_sched.wire.codec import parse

_MARK: Final = "__initializer__"
"""A namespace has this variable once it has got the initializer's. Calls may assign them afterwards."""


class Initializer:
    def __init__(self, settings: ProgramSettings) -> None:
        self._settings = settings
        self._has_run = False
        self._variables: object = None
        """Keeps what the initializer has loaded."""
        self._of_script: dict[str, Any] = {}
        self._of_modules: dict[Place, Any] = {}

    def run(self, sent: bytes, mirror: Mirror, run: str, check: CheckChange) -> None:
        """Run the initializer in the namespace `run`, unless it has succeeded before.

        Raises RaySchedError if it fails.
        """
        if self._has_run or not sent:
            return
        message, version = parse(cb.Value, sent), unpickling.Version()
        message.variables.add(name=RUN, value=run.encode())
        try:
            with nesting.importing():
                initializer = mirror.load(SentVariables(message), message.named, version, 0, check)
            before = {place: (value, checksum(value)) for place, value in _module_variables().items()}
            with nesting.initializing(), self._settings.importing():
                initializer()
        except (Exception, SystemExit) as error:
            text = describe(error).removeprefix(f"{kind_of(error)}: ")
            raise RaySchedError(f"its program's initializer has raised {kind_of(error)}: {text}") from error
        self._has_run = True
        self._variables = version.variables
        for variable in version.variables.reach.variables:
            variable.is_kept = version.variables.has_changed(variable.binding)
            binding = variable.binding
            if variable.is_kept and type(binding.holder) is dict and binding.name in binding.holder:
                self._of_script[binding.name] = binding.get()
        pickler.initialized.update(self._of_script)
        modules = {place.module for place in before}
        self._of_modules = {
            place: value
            for place, value in _module_variables().items()
            if place.module in modules
            and (place not in before or before[place][0] is not value or before[place][1] != checksum(value))
        }

    def share_variables(self, version: unpickling.Version, mirror: Mirror) -> None:
        """Give the initializer's variables to a function that was just loaded."""
        for namespace in version.namespaces.values() if self._of_script else ():
            if pickling.is_script(namespace) and namespace.get(_MARK) is not self:
                namespace.update(self._of_script | {_MARK: self})
        mirror.keep(self._of_script, self._of_modules)


def _module_variables() -> dict[Place, Any]:
    """Return the data in the program's modules, and the name of each module."""
    names = [name for name in sys.modules.copy() if name != "__main__" and own_modules.is_own(name)]
    return {
        Place(module, "", name): value
        for module in names
        for name, value in vars(sys.modules[module]).items()
        if name == "__name__" or not (is_special(name) or is_code(value))
    }
