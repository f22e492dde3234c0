"""Hypothesis strategies for lattices."""

from __future__ import annotations

import math

from hypothesis import strategies as st

from ray_sched.kvs.lattices import (
    LWW,
    Lattice,
    MultiCausal,
    OrderedSetLattice,
    Priority,
    SetLattice,
    SingleCausal,
)
from ray_sched.wire import anna_pb2 as anna

# Few different values, so that ties, replaced versions and concurrent ones are all frequent.
values = st.binary(max_size=1)
sets = st.frozensets(values, max_size=3)
clocks = st.dictionaries(st.sampled_from("abc"), st.integers(0, 3), max_size=3)
dependencies = st.dictionaries(st.sampled_from("jk"), clocks, max_size=2)
priorities = st.sampled_from([-math.inf, -1.0, -0.0, 0.0, 1.0, math.inf, math.nan])
STRATEGIES: dict[int, st.SearchStrategy[Lattice]] = {
    anna.LWW: st.builds(LWW, st.integers(0, 3), values),
    anna.SET: st.builds(SetLattice, sets),
    anna.ORDERED_SET: st.builds(OrderedSetLattice, st.lists(values, max_size=3).map(tuple)),
    anna.SINGLE_CAUSAL: st.builds(SingleCausal, clocks, sets),
    anna.MULTI_CAUSAL: st.builds(MultiCausal, clocks, dependencies, sets),
    anna.PRIORITY: st.builds(Priority, priorities, values),
}
