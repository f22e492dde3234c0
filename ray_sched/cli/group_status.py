"""`ray-sched status`: one object with the state of a group, gathered from its actors, and tables made
of it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

from ray_sched.cli.common import table_lines
from ray_sched.cluster import names
from ray_sched.config import Config
from ray_sched.config.sizes import size_text
from ray_sched.core.calls.programs import DETACHED
from ray_sched.core.limits.limits import ALL_JOBS
from ray_sched.errors import NotRunningError
from ray_sched.observe.node_caches import node_caches
from ray_sched.ray_access import ray_connection, running_groups

if TYPE_CHECKING:
    from ray_sched.cluster.group import Group
    from ray_sched.cluster.remote_group import RemoteGroup

_SIZES: Final = {"actors": "actor", "executors": "executor", "dags": "DAG", "functions": "function"}
"""The lists whose sizes are in `counts`, and the name of an item."""
_Table = tuple[Sequence[str], Sequence[Sequence[str]]]
"""The head and the rows."""


@contextlib.contextmanager
def attached(config: Config) -> Iterator[Group]:
    """Connect to the group on the configured host through Ray. Raises NotRunningError."""
    entry = running_groups.find(config.host)
    ray_address = config.ray_address or (entry.ray_address if entry else "")
    if not ray_address:
        raise NotRunningError(
            f"the scheduler group on {config.host} is still starting; try again in a few seconds"
            if entry
            else f"no scheduler group of this user is running on {config.host}; "
            + running_groups.advice_for(config.host)
        )
    with ray_connection.connected(ray_address):
        from ray_sched.cluster.group import Group

        yield Group.attach(entry.group if entry else config.group_name)


def of_group(group: Group | RemoteGroup) -> dict[str, Any]:
    """Return the state of a group: the object that `ray-sched status --json` prints."""
    answers = group.status()
    scheduler, policy, ingress = (answers.get(role, {}) for role in ("scheduler", "policy", "ingress"))
    pinned = {executor["address"]: executor["pinned_for"] for executor in policy.get("executors", [])}
    state: dict[str, Any] = {
        "group": group.name,
        "actors": answers,
        "members": answers.get(names.GOSSIP, {}).get("members", []),
        "executors": [
            {
                **executor,
                "pinned_for": pinned.get(executor["address"], []),
                **{
                    name: answers.get(names.executor_role(executor["ip"], executor["tid"]), {}).get(name, [])
                    for name in ("doing", "processes")
                },
            }
            for executor in ingress.get("executors", [])
        ],
        "queue": {
            "calls": ingress.get("waiting_calls", 0),
            "oldest_s": ingress.get("oldest_waiting_s", 0.0),
            "retrying": ingress.get("retrying_calls", 0),
            "held": ingress.get("held_calls", 0),
        },
        "retries": ingress.get("retries", []),
        **{
            name: ingress.get(name, [])
            for name in ("results", "pauses", "limits", "locks", "outliers", "nodes")
        },
        "caches": node_caches(answers.values()),
        "programs": _programs(ingress),
        "dags": [{"name": name, **dag} for name, dag in scheduler.get("dags", {}).items()],
        "functions": scheduler.get("functions", []),
        "missing_pins": policy.get("missing_pins", {}),
        "reservations": policy.get("reservations", {}),
        "supply": policy.get("supply", {}),
    }
    counts = {name: number for name, number in ingress.get("counts", {}).items() if number}
    state["counts"] = {name: len(state[name]) for name in _SIZES} | counts
    return state


def _programs(ingress: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the programs that have calls, and how many wait and run."""
    waiting, names = ingress.get("waiting_by_program", {}), ingress.get("program_names", {})
    running = ingress.get("running_by_program", {})
    return [
        {
            "id": id,
            "name": names.get(id[:-1], "unknown") + (", detached calls" if id.endswith(DETACHED) else ""),
            "waiting": waiting.get(id, 0),
            "running": running.get(id, 0),
        }
        for id in sorted({*waiting, *running} - {""})
    ]


def as_tables(state: dict[str, Any]) -> str:
    """Format the state from `of_group` as text. Tables without rows are left out."""
    tables = *_needing_attention(state), *_of_processes(state), *_of_calls(state), *_of_data_and_code(state)
    texts = ("\n".join(table_lines(head, rows)) for head, rows in tables if rows)
    return "\n\n".join([_heading(state), *texts])


def _heading(state: dict[str, Any]) -> str:
    queue, counts = state["queue"], state["counts"]
    sizes = ", ".join(_amount(counts[name], item) for name, item in _SIZES.items())
    waiting = f"{_amount(queue['calls'], 'call')} waiting"
    if queue["calls"]:
        waiting += f", the oldest for {queue['oldest_s']:.1f} s"
    if queue["retrying"]:
        waiting += f"; {_amount(queue['retrying'], 'call')} waiting for a retry"
    if held := queue["held"] - queue["retrying"]:
        waiting += (
            f"; {_amount(held, 'call')} waiting for a start time, dependencies, a limit, a lock or a resume"
        )
    counted = ", ".join(f"{name} {number}" for name, number in counts.items() if name not in _SIZES)
    heading = f"Group {state['group']}: {sizes}\nQueue: {waiting}\nCounts: {counted or 'none'}"
    if (path := state["actors"].get(names.KVS, {}).get("path")) is not None:
        heading += f"\nStore: {path or 'temporary'}"
    if url := state["actors"].get("web", {}).get("url"):
        heading += f"\nWeb page: {url}"
    return heading


def _needing_attention(state: dict[str, Any]) -> list[_Table]:
    pauses = [
        ("all jobs" if each["name"] == ALL_JOBS else each["name"], str(each["held"]))
        for each in state["pauses"]
    ]
    outliers = [
        (f"{each['scope']} {each['name']}", each["function"], each["reason"]) for each in state["outliers"]
    ]
    policy_errors = [
        (role, str(answer["policy_errors"]), answer["last_policy_error"])
        for role, answer in state["actors"].items()
        if answer.get("policy_errors")
    ]
    missing = [(dag, ", ".join(functions)) for dag, functions in sorted(state["missing_pins"].items())]
    supply = [
        (kind, *(str(found[state]) for state in ("wanted", "there", "starting")), found["why"] or "-")
        for kind, found in state["supply"].items()
        if found["wanted"] or found["starting"]
    ]
    return [
        (("PAUSED", "HELD CALLS"), pauses),
        (("OUTLIER", "FUNCTION", "REASON"), outliers),
        (("ACTOR", "POLICY ERRORS", "LAST ERROR"), policy_errors),
        (("DAG", "NOT PINNED (NO CAPACITY)"), missing),
        (("EXECUTORS", "WANTED", "CURRENT", "STARTING", "WHY"), supply),
    ]


def _of_processes(state: dict[str, Any]) -> list[_Table]:
    members = [
        (
            member["address"],
            "primary" if member["is_primary"] else "joined",
            "live" if member["is_live"] else f"unresponsive for {member['silent_s']:.0f} s",
        )
        for member in state["members"]
    ]
    actors = [(role, answer.get("error", "ready")) for role, answer in state["actors"].items()]
    executors = [
        (
            executor["address"],
            executor["type"],
            ", ".join(executor["functions"]) or "-",
            f"{executor['utilization']:.0%}",
            ", ".join(map(_running, executor["doing"])) or "-",
        )
        for executor in state["executors"]
    ]
    processes = [
        (executor["address"], str(each["pid"]), each["program"], size_text(each["memory_bytes"]))
        for executor in state["executors"]
        for each in executor["processes"]
    ]
    nodes = [
        (
            each["node"],
            f"{each['cpus_in_use']:g} of {each['cpus']:g}",
            f"{size_text(each['memory_in_use'])} of {size_text(each['memory'])}",
            each["reserved_for"] or "-",
        )
        for each in state["nodes"]
    ]
    return [
        (("MEMBER", "ROLE", "STATE"), members if len(members) > 1 else []),
        (("ACTOR", "STATE"), actors),
        (("EXECUTOR", "TYPE", "PINNED", "UTILIZATION", "RUNNING"), executors),
        (("EXECUTOR", "PID", "PROGRAM", "MEMORY"), processes),
        (("NODE", "CPUS HELD", "MEMORY HELD", "RESERVED FOR"), nodes),
    ]


def _of_calls(state: dict[str, Any]) -> list[_Table]:
    programs = [
        (program["id"], program["name"], str(program["waiting"]), str(program["running"]))
        for program in state["programs"]
    ]
    retries = [
        (call["id"], call["name"], str(call["attempts"]), f"in {call['next_attempt_in_s']:.1f} s")
        for call in state["retries"]
    ]
    limits = [(limit["name"], limit["use"], str(limit["waiting"])) for limit in state["limits"]]
    locks = [(lock["name"], lock["first"], str(lock["calls"])) for lock in state["locks"]]
    return [
        (("PROGRAM", "NAME", "WAITING", "RUNNING"), programs),
        (("CALL", "FUNCTION", "FAILED ATTEMPTS", "NEXT ATTEMPT"), retries),
        (("LIMIT", "IN USE", "WAITING"), limits),
        (("LOCK", "FIRST CALL", "CALLS"), locks),
    ]


def _of_data_and_code(state: dict[str, Any]) -> list[_Table]:
    results = [
        (each["machine"], str(each["results"]), f"{each['bytes'] / 1e6:.1f} MB") for each in state["results"]
    ]
    caches = [
        (
            each["machine"],
            str(each["cache_hits"]),
            str(each["cache_misses"]),
            f"{each['fetched_bytes'] / 1e6:.1f} MB",
        )
        for each in state["caches"]
    ]
    reservations = [
        (name, word)
        for word, key in (("reserved", "held"), ("missing", "missing"))
        for name in state["reservations"].get(key, [])
    ]
    return [
        (("NODE", "LARGE RESULTS", "SIZE"), results),
        (("NODE", "CACHE HITS", "MISSES", "FETCHED"), caches),
        (("DAG", "FUNCTIONS"), [(dag["name"], ", ".join(dag["functions"])) for dag in state["dags"]]),
        (("FUNCTION",), [(name,) for name in state["functions"]]),
        (("RESERVATION", "STATE"), reservations),
    ]


def _running(run: dict[str, Any]) -> str:
    id = run.get("call")
    return f"{run['function']} for {run['seconds']:.1f} s" + (f" (call {id})" if id else "")


def _amount(number: int, item: str) -> str:
    return f"{number} {item}" if number == 1 else f"{number} {item}s"
