"""Chooses whose resources the dedicated executors of functions with `setup` share.

Outside apps, these functions run in a *nameless release* (`core/catalog/nameless_releases.py`).

Each of its executors asks Ray for nothing. It shares the node, the GPUs and the other resources of a
*partner*: an ordinary executor of its kind. So it always finds capacity, even if one GPU has several models,
or an old and a new version. An executor is not removed while it is a partner.

1. The executors of one release have different partners.
2. The next partner is the one with the fewest such executors.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from ray_sched.core.scheduling.scaling import Needed


def best_partner(release: str, candidates: Iterable[str], taken: Sequence[tuple[str, str]]) -> str:
    """Return the partner for a further executor of a release; "" if there is none.

    `taken` has the kind and the partner of each executor that has one.
    """
    load = Counter(partner for _, partner in taken)
    free = [each for each in sorted(candidates) if (release, each) not in taken]
    return min(free, key=load.__getitem__, default="")


def needed_with_releases(own: int, wanted: Mapping[str, int], calls: Needed) -> int:
    """Return how many ordinary executors a kind needs, including those that serve as partners.

    `own` is the number for the kind's own calls. `wanted` has the number of executors of each nameless
    release, and `calls` how many of them are busy. Idle ones can share a partner, and busy ones cannot.
    """
    busy = sum(min(number, calls.get(release, 0)) for release, number in wanted.items())
    return max([own + busy, *wanted.values()])
