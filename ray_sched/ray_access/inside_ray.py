"""Finds the scheduler group for a program that runs in a Ray cluster: in a job, a task or an actor."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Final

from ray_sched.errors import NotRunningError
from ray_sched.ray_access.named_actors import INGRESS, NAMESPACE, actor_name, roles_by_group

_JOB: Final = "RAY_JOB_CONFIG_JSON_ENV_VAR"
"""The variable that Ray sets for the program of a job."""
_ANSWER_S: Final = 5.0
_ANSWER: Final = "ray_sched: "


def group_host() -> str | None:
    """Return the address of the group in the Ray cluster of this process; None if there is none, or if this
    process does not run in Ray. Raises NotRunningError if there are several."""
    if "ray" in sys.modules and sys.modules["ray"].is_initialized():
        return _find()
    address = os.environ.get("RAY_ADDRESS")
    if _JOB not in os.environ or not address:
        return None
    # `ray.init` changes a process for good: its signal handlers, its variables, and how it pickles.
    code = f"import sys; sys.path[:] = sys.argv[2:]; from {__name__} import _print_host; _print_host()"
    asked = subprocess.run(
        [sys.executable, "-c", code, address, *map(str, sys.path)],
        env={name: value for name, value in os.environ.items() if name != _JOB},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        errors="replace",
        check=False,
    )
    for line in asked.stdout.splitlines():
        if line.startswith(_ANSWER):  # Ray prints, too
            answer: dict[str, str | None] = json.loads(line.removeprefix(_ANSWER))
            if "error" in answer:
                raise NotRunningError(str(answer["error"]))
            return answer["host"]
    reason = asked.stderr.strip().rpartition("\n")[2]
    raise NotRunningError(f"could not ask the Ray cluster at {address} for its scheduler group: {reason}")


def _print_host() -> None:
    """Join the Ray cluster whose address is this process's first argument, and print its group's address."""
    from ray_sched.ray_access import ray_connection

    try:
        ray_connection.connect(sys.argv[1])
        answer = {"host": _find()}
    except NotRunningError as error:
        answer = {"error": str(error)}
    sys.stdout.write(f"\n{_ANSWER}{json.dumps(answer)}\n")


def _find() -> str | None:
    import ray

    from ray_sched.ray_access import actor_runtime

    groups = sorted(group for group, roles in roles_by_group().items() if INGRESS in roles)
    if len(groups) > 1:
        raise NotRunningError(
            f"several scheduler groups are running in this Ray cluster: connect to one of {', '.join(groups)}"
        )
    if not groups:
        return None
    ingress = actor_runtime.of(groups[0]).ray_handle(actor_name(groups[0], INGRESS), NAMESPACE)
    if ingress is None:
        raise NotRunningError(f"the scheduler group {groups[0]} has just stopped")
    try:
        ready = ray.get(ingress.ready.remote(), timeout=_ANSWER_S)
    except (ray.exceptions.RayError, TimeoutError) as error:
        raise NotRunningError(f"the scheduler group {groups[0]} is not responding: {error}") from None
    return str(ready["address"]).partition(":")[0]
