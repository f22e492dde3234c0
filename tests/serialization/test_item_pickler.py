"""Each pickle of an `ItemPickler` loads alone, whatever came before it."""

import collections
import datetime
import decimal
import pickle
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from ray_sched.client.calls.pending_block import BlockMaker
from ray_sched.client.values.item_packer import ItemPacker
from ray_sched.serialization.item_pickler import ItemPickler
from ray_sched.serialization.values import from_value
from ray_sched.wire import cloudburst_pb2 as cb

LIKE_MEMO_OPCODES = st.sampled_from([pickle.BINGET + bytes([index]) for index in range(4)])
LEAVES = st.one_of(
    st.integers(),
    LIKE_MEMO_OPCODES,
    st.builds(Path, st.sampled_from("ab")),
    st.builds(decimal.Decimal, st.integers()),
    st.builds(collections.Counter, st.sampled_from(["aab", ""])),
    st.dates(),
    st.sampled_from([len, int, type(None), datetime.date, np.sum]),
)


@given(st.lists(st.recursive(LEAVES, st.lists, max_leaves=6)))
def test_each_pickle_loads_alone(items):
    pickler = ItemPickler(1 << 14, keeps_files=False)
    pickles = [pickler.completed(pickler.dumps_item(item)) for item in items]
    assert [*map(pickle.loads, pickles)] == items


def test_a_pickle_does_not_import_the_classes_of_earlier_ones():
    pickler = ItemPickler(1 << 14, keeps_files=False)
    pickles = [pickler.completed(pickler.dumps_item(item)) for item in (decimal.Decimal(1), [1], Path())]
    assert [b"decimal" in each for each in pickles] == [True, False, False]


@pytest.mark.parametrize("value", [bytes(2000), np.zeros(1_000_000), [*range(100_000)]], ids=type)
def test_a_large_value_is_refused(value):
    with pytest.raises(ValueError, match="belongs into a file"):
        ItemPickler(1000, keeps_files=False).dumps_item(value)


Row = collections.namedtuple("Row", "content")


def test_bytes_in_an_item_may_look_like_the_use_of_a_definition():
    blocks = BlockMaker(pytest.fail, pytest.fail, pytest.fail, lambda code: True, pytest.fail)
    packer = ItemPacker(blocks, lambda value: None, is_passive=True)
    for item in Row(b""), Row(pickle.BINGET + b"\0"):
        assert from_value(cb.Arguments.FromString(packer.pack([item])).values[0]) == item
