"""Loads a custom policy before its group starts, and records the folder from which actors import it."""

from __future__ import annotations

import os
import sys
from contextvars import ContextVar
from importlib.machinery import PathFinder
from typing import Final

from ray_sched.config import Config, PolicyConfig
from ray_sched.errors import ConfigError

_is_checking: Final = ContextVar("is_checking", default=False)


def with_checked_policy(config: Config) -> Config:
    """Return the settings with `policy.path` filled in. Raises ConfigError if the policy cannot be loaded."""
    if _is_checking.get():  # each actor that imports the policy would start a further group
        raise ConfigError('the module starts a group; move that under `if __name__ == "__main__":`')
    policy = config.policy
    if policy.name == PolicyConfig.name and not policy.options:
        return config
    from ray_sched.core.scheduling.policies.loading import create_policy  # slow to import

    module, colon, _ = policy.name.partition(":")
    if colon and module == "__main__":
        raise ConfigError(
            f"policy.name: the scheduler cannot import {policy.name}; move the class into a module beside "
            "your script"
        )
    if colon and not policy.path:
        config = config.replace(**{"policy.path": _folders_with(module.partition(".")[0])})
    search_path, token = sys.path.copy(), _is_checking.set(True)
    try:
        create_policy(config.policy)
    finally:
        _is_checking.reset(token)
        sys.path[:] = search_path
    return config


def _folders_with(package: str) -> tuple[str, ...]:
    """Return the folders in which this program finds a package. Actors have another `sys.path`."""
    folders = dict.fromkeys(map(os.path.abspath, [*sys.path[:1], os.getcwd(), *sys.path[1:]]))
    return tuple(folder for folder in folders if PathFinder.find_spec(package, [folder])) or (os.getcwd(),)
