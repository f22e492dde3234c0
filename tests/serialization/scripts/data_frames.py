"""Checks the conversion of pandas objects from JSON and to JSON."""

import dataclasses
import json

import pandas as pd
import pytest

from ray_sched.serialization.values import to_json_value
from ray_sched.signatures.json_types import WrongTypeError, argument_type, result_type


def read(annotation, given):
    return argument_type(annotation, {}).read("x", json.dumps(given).encode(), given)


def sent(result, annotation=None):
    known = annotation and result_type(annotation, {})
    return json.loads(to_json_value(known.write("result", result) if known else result).body)


rows = [{"city": "Oslo", "n": 1}, {"city": "Rome", "n": 2}]
frame = read(pd.DataFrame, rows)
assert frame.equals(pd.DataFrame(rows))
assert frame.equals(read(pd.DataFrame, {"city": ["Oslo", "Rome"], "n": [1, 2]}))
assert read(pd.Series, [1, 2]).sum() == 3 and read(pd.DataFrame, []).empty
sparse, wide = [{str(n): 0} for n in range(2000)], {str(n): [] for n in range(10_001)}
for wrong in 1, [1], {"a": 1}, {"a": [1], "b": []}, sparse, wide:
    with pytest.raises(WrongTypeError):
        read(pd.DataFrame, wrong)


@dataclasses.dataclass
class Report:
    table: pd.DataFrame


assert sent(frame) == sent(frame, pd.DataFrame) == sent(frame, list[dict]) == rows
assert sent(Report(frame)) == sent(Report(frame), Report) == sent({"table": frame}) == {"table": rows}
assert sent(frame.groupby("city").sum()) == rows and sent(frame[frame.n > 1]) == rows[1:]
gaps = pd.DataFrame({"at": pd.to_datetime(["2030-01-02", None]), "n": pd.array([1, None]), "x": [0.5, None]})
assert sent(gaps) == [{"at": "2030-01-02T00:00:00", "n": 1, "x": 0.5}, {"at": None, "n": None, "x": None}]
assert sent(gaps.n) == [1, None] and sent(gaps["at"]) == ["2030-01-02T00:00:00", None]
with pytest.raises(TypeError, match="duplicate column names"):
    sent(pd.concat([frame, frame], axis=1))
