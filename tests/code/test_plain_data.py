"""Each way to change a dictionary is noticed."""

import pytest

from ray_sched.code.plain_data import PlainData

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
def test_a_change_in_a_dictionary_is_noticed(statement):
    holder = type("Holder", (), {})()
    holder.__dict__ = data = dict.fromkeys(["key", *map(str, range(1000))])
    exec(f"def change(holder, data, n): {statement}", data, defined := {})
    del data["__builtins__"]
    plain = PlainData()
    assert plain.add(data) and plain.is_same()
    defined["change"](holder, data, 500)
    assert not plain.is_same()
