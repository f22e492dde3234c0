"""The `labels` of a kind, and how Ray's autoscaler learns about them.

`ray-sched node` runs version 1 of the autoscaler, which chooses node types by their resources alone. So it
gives a custom resource to the types that have a kind's labels, and the kind's executors ask for some of it.
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Mapping
from typing import Any, Final

from ray_sched.config import KindConfig

RESERVED_FOR: Final = "ray-sched/reserved-for"
"""A node that has this label with the value `gpu` gets only executors with GPUs."""
OFFERED: Final = "RAY_SCHED_LABEL_RESOURCES"
"""The variable of the head node that lists the resources which some node type has."""
SHARE: Final = 0.001
"""What an executor asks for. A node has 1."""


def selector_of(kind: KindConfig) -> dict[str, Any]:
    """Return the rules for the labels of a kind's nodes.

    Ray's autoscalers launch GPU nodes for any actor once the other node types are at their maximum:
    https://github.com/ray-project/ray/pull/31202
    """
    return dict(kind.labels) if kind.num_gpus else {RESERVED_FOR: "!gpu", **kind.labels}


def matches(labels: Mapping[str, Any], selector: Mapping[str, Any]) -> bool:
    """Return whether a node's labels fit all rules of a selector: `a`, `!a`, `in(a,b)` or `!in(a,b)`."""
    return all(_fits(labels.get(name), str(rule)) for name, rule in selector.items())


def resource_of(selector: Mapping[str, Any]) -> str:
    """Return the resource that stands for a selector. Its name has a hash, because Ray forbids commas."""
    rules = " ".join(sorted(f"{name}={rule}" for name, rule in selector.items()))
    return f"labels-{zlib.crc32(rules.encode()):08x}"


def is_offered(resource: str) -> bool:
    return resource in os.environ.get(OFFERED, "").split()


def _fits(value: str | None, rule: str) -> bool:
    listed = rule.removeprefix("!").removeprefix("in(").removesuffix(")").split(",")
    return (value in [each.strip() for each in listed]) != rule.startswith("!")
