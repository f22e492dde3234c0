"""Gossip between schedulers: the names of their DAGs, and where functions are pinned."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from ray_sched.core.executors.executor import Address
from ray_sched.wire import internal_pb2


def status_message(
    dags: Mapping[str, Iterable[str]], locations: Iterable[tuple[str, Address]], threads: int
) -> internal_pb2.SchedulerStatus:
    """Return the gossip message for other schedulers. `dags` has the functions of each DAG.

    Cloudburst schedulers reach only executors with a thread id below `threads`, and crash at the call of a
    DAG that they cannot place. So other executors, and the DAGs that need them, go into fields that they
    ignore.
    """
    message = internal_pb2.SchedulerStatus()
    for function, (ip, tid) in sorted(locations):
        places = message.function_locations if tid < threads else message.more_locations
        places.add(name=function, ip=ip, tid=tid)
    placed = {place.name for place in message.function_locations}
    for name in sorted(dags):
        (message.dags if placed.issuperset(dags[name]) else message.more_dags).append(name)
    return message


def dags_in(message: internal_pb2.SchedulerStatus) -> list[str]:
    return [*message.dags, *message.more_dags]


def locations_in(message: internal_pb2.SchedulerStatus) -> list[tuple[str, Address]]:
    """Return the function locations in a gossip message, without those that lack a name or an address."""
    places = [*message.function_locations, *message.more_locations]
    return [(place.name, (place.ip, place.tid)) for place in places if place.name and place.ip]
