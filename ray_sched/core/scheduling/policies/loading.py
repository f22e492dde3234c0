"""Creates the policy that `policy.name` names: a built-in one, `module:Class`, or an entry point."""

from __future__ import annotations

import copy
import inspect
import pkgutil
import sys
import traceback
from collections.abc import Mapping, Sequence
from importlib.metadata import entry_points
from typing import Any, Final

from ray_sched.config import PolicyConfig
from ray_sched.errors import ConfigError
from ray_sched.policy import Policy, RandomPolicy, RoundRobinPolicy

ENTRY_POINTS: Final = "ray_sched.policies"
BUILT_IN: Final[Mapping[str, type[Policy]]] = {
    "locality": Policy,
    "random": RandomPolicy,
    "round-robin": RoundRobinPolicy,
}


def policy_names() -> list[str]:
    """Return the names of the built-in and the installed policies."""
    return sorted({*BUILT_IN, *(point.name for point in entry_points(group=ENTRY_POINTS))})


def create_policy(config: PolicyConfig) -> Policy:
    """Return a new `Policy`. Raises ConfigError."""
    cls = BUILT_IN.get(config.name) or _find(config)
    if not (isinstance(cls, type) and issubclass(cls, Policy)):
        raise ConfigError(
            f"policy.name: {config.name} is not a policy; name a subclass of ray_sched.policy.Policy"
        )
    _check_options(config, cls)
    try:
        policy = cls(**copy.deepcopy(dict(config.options)))
    except (Exception, SystemExit) as error:
        raise ConfigError(
            f"policy.name: cannot create {config.name}: {_describe(error)}; correct policy.options or the "
            "policy"
        ) from error
    _check_methods(config.name, policy)
    return policy


def _find(config: PolicyConfig) -> Any:
    name = config.name
    points = [] if ":" in name else [*entry_points(group=ENTRY_POINTS, name=name)]
    if ":" not in name and not points:
        raise ConfigError(
            f"policy.name: {name!r} is not installed; available policies: {', '.join(policy_names())}, or "
            "module:Class"
        )
    try:
        return points[0].load() if points else _import(name, config.path)
    except (Exception, SystemExit) as error:
        advice = "correct the name or the module"
        if isinstance(error, ModuleNotFoundError):
            advice = f"install the module, or put it into {' or '.join(config.path) or 'policy.path'}"
        raise ConfigError(f"policy.name: cannot import {name}: {_describe(error)}; {advice}") from error


def _import(name: str, folders: Sequence[str]) -> Any:
    """Import `module:Class`. The folders then stay last in `sys.path`, for imports inside its methods."""
    sys.path += [folder for folder in folders if folder not in sys.path]
    sys.path[:0] = folders
    try:
        return pkgutil.resolve_name(name)
    finally:
        for folder in folders:
            sys.path.remove(folder)


def _check_options(config: PolicyConfig, cls: type[Policy]) -> None:
    if not _accepts(cls, **config.options):
        parameters = inspect.signature(cls).parameters.values()
        expected = ", ".join(str(each.replace(annotation=each.empty)) for each in parameters)
        takes = f"the options ({expected})" if expected else "no options"
        raise ConfigError(f"policy.options: {config.name} takes {takes}, got {dict(config.options)}")


def _check_methods(name: str, policy: Policy) -> None:
    for method_name, subject in (("place_call", "call"), ("place_pin", "pin")):
        method = getattr(policy, method_name)
        is_async = inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)
        if is_async or not _accepts(method, subject, "candidates"):
            raise ConfigError(
                f"policy.name: {name}.{method_name} {'is async' if is_async else 'has wrong parameters'}; "
                f"define it as: def {method_name}(self, {subject}, candidates)"
            )


def _accepts(function: Any, /, *arguments: Any, **keywords: Any) -> bool:
    try:
        inspect.signature(function, follow_wrapped=False).bind(*arguments, **keywords)
    except TypeError:
        return False
    except ValueError:  # compiled code may have no signature
        pass
    return True


def _describe(error: BaseException) -> str:
    """Return an error's type and message, and its line if the policy's code has raised it."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    is_in_loader = frame.filename.startswith("<") or frame.filename in (__file__, pkgutil.__file__)
    place = "" if is_in_loader else f" ({frame.filename}, line {frame.lineno})"
    return f"{type(error).__name__}: {error}{place}"
