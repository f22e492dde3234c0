"""Shows pins in Ray: one small placement group for each pin, on the node of its executor.

Every node has capacity for 1,000 of them. A thread compares them with Ray's list after each change and every
`reservation_check_s`, and repairs what differs: for instance after a restart, the loss of a node, or if one
was removed.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final

from ray.util import get_placement_group, placement_group, placement_group_table, remove_placement_group

from ray_sched.cluster.ray_nodes import living_nodes
from ray_sched.config import Config
from ray_sched.core.executors.executor import Address, Pin

log = logging.getLogger(__name__)

PREFIX: Final = "pin/"
PIN_SIZE: Final = 0.001
MAKING: Final = ("PENDING", "PREPARED")
"""The states of a placement group that Ray is making."""
POLL_S: Final = 0.05
"""Time in which changes are collected."""


def group_name(pin: Pin, group: str) -> str:
    """Return the name of a pin's placement group: `pin/<dag>/<function>/<ip>:<tid>/<scheduler group>`."""
    ip, tid = pin.address
    return f"{PREFIX}{pin.dag}/{pin.function}/{ip}:{tid}/{group}"


def listed(group: str = "") -> dict[str, dict[str, Any]]:
    """Return the placement groups of pins by name: those of a scheduler group, or all."""
    return {
        info["name"]: info
        for info in placement_group_table().values()
        if info["name"].startswith(PREFIX)
        and info["state"] != "REMOVED"
        and group in ("", info["name"].rpartition("/")[2])
    }


def nodes_of(info: Mapping[str, Any]) -> set[str]:
    return set(info["bundles_to_node_id"].values())


def remove_by_name(name: str) -> None:
    """Remove a placement group of this namespace, if there is one."""
    try:
        remove_placement_group(get_placement_group(name))
    except ValueError:  # there is none
        return


class Reservations:
    def __init__(self, config: Config, pins: Callable[[], Iterable[Pin]]) -> None:
        """`pins` returns the current pins."""
        self._pins = pins
        self._group = config.group_name
        self._period_s = config.constants.reservation_check_s
        self._nodes: dict[Address, str] = {}
        """The Ray node of each executor that is an actor."""
        self._made: set[str] = set()
        """The placement groups that Ray had at the last comparison."""
        self._requested: set[str] = set()
        """The placement groups that Ray may still be creating."""
        self._knows_dags = False
        self._checks = self._differences = 0
        self._changed = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="reservations", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def set_node(self, address: Address, node: str) -> None:
        """Record the node on which an executor runs. An empty `node` means that the executor has exited."""
        if node:
            self._nodes[address] = node
        else:
            self._nodes.pop(address, None)
        self.compare_soon()

    def compare_soon(self) -> None:
        self._changed.set()

    def on_dags_known(self) -> None:
        """Note that `pins` is now complete, so the placement groups of other pins may be removed."""
        self._knows_dags = True

    def status(self) -> dict[str, Any]:
        wanted, made = self._wanted(), self._made
        return {
            "held": sorted(wanted.keys() & made),
            "missing": sorted(wanted.keys() - made),
            "checks": self._checks,
            "differences": self._differences,
        }

    def stop(self, timeout_s: float) -> None:
        """Stop the thread. The placement groups stay until `Group.stop` removes them."""
        self._stopping.set()
        self._changed.set()
        self._thread.join(timeout_s)

    def _wanted(self) -> dict[str, str]:
        """Return the node of each placement group that should exist, by name."""
        pins = ((pin, self._nodes.get(pin.address)) for pin in self._pins())
        return {group_name(pin, self._group): node for pin, node in pins if node}

    def _run(self) -> None:
        while not self._stopping.wait(POLL_S):
            self._changed.wait(self._period_s)
            self._changed.clear()
            try:
                self._compare()
            except Exception as error:  # Ray raises many kinds while its control store is away
                log.warning("the pins could not be compared with Ray's placement groups: %s", error)

    def _compare(self) -> None:
        there, wanted = listed(self._group), self._wanted()
        addresses = {node["NodeID"]: node["NodeManagerAddress"] for node in living_nodes()}
        right = {name for name, info in there.items() if nodes_of(info) == {wanted.get(name)}}
        requested = {name for name in self._requested & wanted.keys() if name in there}
        lost = (self._made - right | self._requested - there.keys()) & wanted.keys()
        for name, node in wanted.items():
            # A placement group that waits for a dead node looks like one that Ray is creating.
            if name in right or node not in addresses or (name in there and there[name]["state"] in MAKING):
                continue
            remove_by_name(name)
            try:
                placement_group(
                    [{f"node:{addresses[node]}": PIN_SIZE}],
                    name=name,
                    lifetime="detached",
                    bundle_label_selector=[{"ray.io/node-id": node}],  # nodes can share an address
                )
            except Exception as error:  # a busy Ray may still be removing the one before
                log.info("creating a placement group is postponed: %s", error)
                continue
            requested.add(name)
            self._changed.set()  # look again whether Ray has made it
        orphans = there.keys() - wanted.keys() if self._knows_dags else set()
        for name in orphans:
            remove_by_name(name)
        self._requested = requested - right
        self._differences += len(lost) + len(orphans - self._made)
        self._made = right
        self._checks += 1
