"""A pickle that leaves a mark when it is read, and messages that contain it."""

from __future__ import annotations

import pickle
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

from ray_sched.wire import anna_pb2 as anna
from ray_sched.wire import cloudburst_pb2 as cb

TEXTS: Final = (FieldDescriptor.TYPE_STRING, FieldDescriptor.TYPE_BYTES)
MAX_DEPTH: Final = 4


class Bait:
    """Whoever reads its pickle creates a file."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return exec, (f"import pathlib; pathlib.Path({str(self.folder)!r}, 'read').touch()",)

    def assert_unread(self) -> None:
        """Fail if this process has read the pickle, or if it does not work."""
        assert not list(self.folder.iterdir())
        pickle.loads(pickle.dumps(self))
        assert list(self.folder.iterdir()), "the bait does not work"


def payloads(bait: Bait) -> list[bytes]:
    """The pickle as text, as bytes, and in a `Value`."""
    raw = pickle.dumps(bait, 4)
    return [pickle.dumps(bait, 0), raw, cb.Value(body=raw).SerializeToString()]


def with_bait(message: Message, bait: Bait) -> list[bytes]:
    """Copies of the message, each with the bait in one of its string or bytes fields, at any depth."""
    made = []
    for path in _paths(message.DESCRIPTOR):
        for payload in payloads(bait):
            copy = type(message)()
            copy.CopyFrom(message)
            try:
                _put(copy, path, payload)
            except ValueError:
                continue  # the payload is not UTF-8, as strings have to be
            made.append(copy.SerializeToString())
    return made


def _paths(kind: Descriptor, depth: int = 0) -> Iterator[tuple[FieldDescriptor, ...]]:
    for field in kind.fields:
        if field.type in TEXTS:
            yield (field,)
        elif field.message_type is not None and depth < MAX_DEPTH:
            yield from ((field, *path) for path in _paths(field.message_type, depth + 1))


def _put(message: Message, path: Sequence[FieldDescriptor], payload: bytes) -> None:
    field, *rest = path
    value: Any = getattr(message, field.name)
    if not rest:
        new = payload.decode() if field.type == FieldDescriptor.TYPE_STRING else payload
        if field.is_repeated:
            value.append(new)
        else:
            setattr(message, field.name, new)
    elif field.message_type.GetOptions().map_entry:
        key = payload.decode() if rest[0].name == "key" else next(iter(value), "key")
        entry = field.message_type.fields_by_name["value"]
        if entry.message_type is not None:
            value[key].SetInParent()
            if rest[1:]:
                _put(value[key], rest[1:], payload)
        else:
            is_string = entry.type == FieldDescriptor.TYPE_STRING
            value[key] = payload.decode() if is_string else payload if entry.type in TEXTS else 1
    elif field.is_repeated:
        _put(value[0] if value else value.add(), rest, payload)
    else:
        _put(value, rest, payload)


def lattices(raw: bytes) -> dict[str, tuple[int, bytes]]:
    """Type and payload of a lattice with this value, by the type's name."""
    values: dict[str, Message] = {
        "LWW": anna.LWWValue(timestamp=1 << 40, value=raw),
        "SET": anna.SetValue(values=[raw]),
        "SINGLE_CAUSAL": anna.SingleKeyCausalValue(values=[raw]),
        "MULTI_CAUSAL": anna.MultiKeyCausalValue(values=[raw]),
        "ORDERED_SET": anna.SetValue(values=[raw]),
        "PRIORITY": anna.PriorityValue(priority=0.5, value=raw),
    }
    return {name: (anna.LatticeType.Value(name), value.SerializeToString()) for name, value in values.items()}
