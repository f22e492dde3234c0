"""Each way to change a large dictionary changes its version, also after Python has specialized the code."""

import pytest

from ray_sched.code.plain_data import VERSIONED_ITEMS, PlainData

CHANGES = [
    "data['key'] = n",
    "holder.key = n",
    "global key; key = n",
    "setattr(holder, 'key', n)",
    "data.update(key=n)",
    "data.setdefault(str(-n))",
    "data.popitem()",
    "del data[str(n)]",
    "data[str(n)] = data.pop(str(n))",
]


@pytest.mark.parametrize("statement", CHANGES)
def test_a_change_in_a_large_dictionary_is_noticed(statement):
    holder = type("Holder", (), {})()
    holder.__dict__ = data = dict.fromkeys(["key", *map(str, range(VERSIONED_ITEMS + 1000))])
    exec(f"def change(holder, data, n): {statement}", data, defined := {})
    del data["__builtins__"]
    for n in range(500):
        defined["change"](holder, data, n)
    plain = PlainData()
    assert plain.add(data) and plain.is_same()
    defined["change"](holder, data, 500)
    assert not plain.is_same()
