"""What the Policy knows of the executors' actors. `executors.py` starts and watches them.

The executors of a *nameless release* run functions with `setup` outside apps. They reserve no resources, and
share those of a partner.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from ray_sched.cluster.messages import ExecutorInfo, Partner
from ray_sched.core.catalog.releases import ReleaseLoad, ReleasePhase
from ray_sched.core.executors.executor import Address
from ray_sched.core.scheduling.partners import best_partner
from ray_sched.wire.kinds import without_nameless


@dataclass
class Watched:
    handle: Any
    is_placed: bool
    """Whether this group has started the executor, on a node that Ray has chosen."""
    kind: str
    since: float
    """When the executor, or its next process, began to start."""
    info: ExecutorInfo | None = None
    """The executor's last answer; None while it has no process."""
    address: Address | None = None
    """The address in the last answer of any of the executor's processes."""
    has_begun: bool = False
    """Whether the present process of a placed executor was told to begin."""
    is_leaving: bool = False
    is_retired: bool = False
    """Whether the executor leaves without any calls. Others that leave may still wait for nested calls."""
    backoff_s: float = 0.0
    """Time before the last retry."""
    asked_at: float = -math.inf
    """When the Ingress was last asked whether the executor may leave."""
    partner: Partner | None = None
    told: tuple[tuple[str, ...], bool] | None = None
    """The latest arguments of `ExecutorActor.want` for the present process."""

    @property
    def reserves(self) -> bool:
        """Whether the executor reserves resources in the cluster, and counts for `executor.max_count`."""
        return self.is_placed and self.partner is None

    @property
    def is_restarting(self) -> bool:
        """Whether the executor's process has ended, and the next one has not answered yet."""
        return self.address is not None and self.info is None

    @property
    def phase(self) -> ReleasePhase | None:
        return self.info.release.phase if self.info and self.info.release else None

    @property
    def takes_calls(self) -> bool:
        """Whether the executor of a release may have calls."""
        return self.phase in (ReleasePhase.READY, ReleasePhase.FAILED)

    def depart(self) -> None:
        """Tell the executor to leave, without retiring it at the Ingress first."""
        self.is_leaving = True
        self.handle.depart.remote(False)


class WatchedExecutors(dict[str, Watched]):
    """All executors of the Ray cluster, by the names of their actors."""

    def ready(self, kind: str) -> list[ReleaseLoad]:
        """Return what the ready executors of a release have loaded."""
        own = [each.info for each in self.values() if each.is_placed and each.kind == kind]
        loads = [info.release for info in own if info and info.release]
        return [load for load in loads if load.phase is ReleasePhase.READY]

    def finishing(self, kind: str) -> bool:
        """Return whether an executor of a kind takes no more calls, but may still run some."""
        own = (each for each in self.values() if each.is_placed and each.kind == kind)
        return any(each.is_leaving and not each.is_retired for each in own)

    def retiring(self, kind: str) -> bool:
        """Return whether an executor of a kind was asked to leave as idle. The Ingress may still object."""
        return any(each.is_retired for each in self.values() if each.kind == kind)

    def partners(self) -> set[str]:
        """Return the executors that are partners of others."""
        return {each.partner.actor for each in self.values() if each.partner}

    def possible_partners(self, kind: str) -> dict[str, Partner]:
        """Return the executors of a kind that may be partners."""
        return {
            name: _as_partner(name, each.info)
            for name, each in self.items()
            if each.info and each.kind == kind and not each.is_leaving
        }

    def next_partner(self, kind: str) -> Partner | None:
        """Return the partner for a further executor of a nameless release."""
        possible = self.possible_partners(without_nameless(kind))
        return possible.get(best_partner(kind, possible, self._taken()))

    def _taken(self) -> list[tuple[str, str]]:
        staying = [each for each in self.values() if not each.is_leaving]
        return [(each.kind, each.partner.actor) for each in staying if each.partner]

    def is_lost(self, partner: Partner) -> bool:
        """Return whether a partner has left, or has restarted with other resources."""
        if (watched := self.get(partner.actor)) is None:
            return True
        return watched.info is not None and _as_partner(partner.actor, watched.info) != partner


def _as_partner(actor: str, info: ExecutorInfo) -> Partner:
    return Partner(actor, info.node, info.address[0], info.gpus)
