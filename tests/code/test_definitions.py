"""A call gets the code that its stored values may contain."""

from collections import OrderedDict

from ray_sched.code import definitions


def test_the_code_of_a_stored_value_is_known_beyond_the_limit_of_keys(monkeypatch):
    monkeypatch.setattr(definitions, "MAX_STORED_VALUES", 2)
    monkeypatch.setattr(definitions, "_by_store_key", by_key := OrderedDict())
    monkeypatch.setattr(definitions, "_of_earlier_keys", frozenset())
    first, second = (type(name, (), {"__module__": "__main__"}) for name in ("First", "Second"))
    definitions.note_stored("first", [first])
    assert not definitions.in_stored_value("other")
    for number in range(5):
        definitions.note_stored(str(number), [second])
    assert first in definitions.in_stored_value("first")
    assert definitions.in_stored_value("4") == {second}
    assert len(by_key) == 2
